//! A real file system that a test can fill.

use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::Command;

/// A file system of limited size, unmounted on drop.
#[derive(Debug)]
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts one, which needs root.
    pub fn mount(dir: PathBuf, size: &str) -> Self {
        std::fs::create_dir_all(&dir).unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "none"]).arg(&dir);
        let mounted = mount.output().unwrap();
        assert!(mounted.status.success(), "{}", String::from_utf8_lossy(&mounted.stderr));
        Self(dir)
    }

    /// Uses up all free space.
    pub fn fill(&self) {
        let ballast = std::fs::File::create(self.0.join("ballast")).unwrap();
        let mut at = 0;
        while ballast.write_all_at(&[1; 65_536], at).is_ok() {
            at += 65_536;
        }
    }

    /// Reverses [`fill`](Self::fill).
    pub fn free_space(&self) {
        std::fs::remove_file(self.0.join("ballast")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(&self.0).status());
    }
}
