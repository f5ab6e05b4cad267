//! The reserve beside other programs, and on a file system that does not preallocate.

use super::*;
use crate::wal::MemoryDisk;

const MIB: u64 = 1 << 20;
const DIR: &str = "/wal";

/// A disk of 20 MiB, as other programs see it.
fn plain() -> MemoryDisk {
    let plain = MemoryDisk::new();
    plain.set_capacity(Some(20 * MIB));
    plain.create_dir(Path::new(DIR)).unwrap();
    plain
}

fn reserving(disk: impl Disk + 'static) -> ReservingDisk {
    let disk = ReservingDisk::new(Arc::new(disk), Path::new(DIR), || 8 * MIB);
    assert_eq!(free(&disk), 20 * MIB);
    disk
}

fn create(disk: &dyn Disk, name: &str) -> Box<dyn DiskFile> {
    disk.open(&Path::new(DIR).join(name), OpenMode::CreateEmpty).unwrap()
}

fn free(disk: &dyn Disk) -> u64 {
    disk.free_bytes(Path::new(DIR)).unwrap().unwrap()
}

#[test]
fn reserve_is_withheld_from_other_programs_until_it_is_needed_and_then_grows_back() {
    let plain = plain();
    let disk = reserving(plain.clone());
    create(&plain, "other").allocate(12 * MIB).unwrap();
    assert!(is_full(&create(&plain, "more").allocate(1).unwrap_err()));
    assert_eq!(free(&disk), 8 * MIB);

    create(&disk, "segment").allocate(8 * MIB).unwrap();
    assert!(is_full(&create(&disk, "more").allocate(1).unwrap_err()));
    disk.remove(&Path::new(DIR).join("segment")).unwrap();
    assert_eq!((free(&plain), free(&disk)), (0, 8 * MIB));
}

#[test]
fn program_that_keeps_filling_the_disk_gets_nothing_from_snapshots() {
    let plain = plain();
    let disk = reserving(plain.clone());
    let other = create(&plain, "other");
    let fill = || other.allocate(other.len().unwrap() + free(&plain)).unwrap();
    create(&disk, "0").allocate(MIB).unwrap();
    for number in 1..20 {
        let snapshot = create(&disk, &number.to_string());
        for part in 0..4 {
            fill();
            snapshot.write_at(&[1; 1 << 18], part << 18).unwrap();
        }
        drop(snapshot);
        fill();
        disk.remove(&Path::new(DIR).join((number - 1).to_string())).unwrap();
        fill();
        assert_eq!(free(&disk), 8 * MIB, "after snapshot {number}");
    }
}

#[test]
fn reserve_and_segments_take_their_space_without_preallocation() {
    let plain = plain();
    let disk = reserving(SparseDisk(plain.clone()));
    assert_eq!((free(&plain), free(&disk)), (12 * MIB, 20 * MIB));
    let segment = create(&disk, "segment");
    segment.allocate(5 * MIB).unwrap();
    assert_eq!((free(&disk), free(&plain)), (15 * MIB, 7 * MIB));
    segment.write_at(&vec![1; 1 << 20], 0).unwrap();
    assert_eq!((free(&plain), free(&disk)), (6 * MIB, 15 * MIB));
    segment.deallocate(MIB..5 * MIB);
    assert_eq!(free(&disk), 19 * MIB);
}

/// Otherwise the unwritten part of a segment would cancel the reserve.
#[test]
fn other_program_cannot_take_the_space_of_a_sparse_segment() {
    let plain = plain();
    let disk = reserving(SparseDisk(plain.clone()));
    let segment = create(&disk, "segment");
    segment.allocate(9 * MIB).unwrap();
    assert_eq!(free(&disk), 11 * MIB);
    create(&plain, "other").allocate(free(&plain)).unwrap();
    assert_eq!(free(&disk), 8 * MIB);
}

/// A disk on which only writes take space.
#[derive(Debug)]
struct SparseDisk(MemoryDisk);

#[derive(Debug)]
struct SparseFile(Box<dyn DiskFile>);

impl Disk for SparseDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(SparseFile(self.0.open(path, mode)?)))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn try_lock(&self, path: &Path) -> io::Result<Option<Box<dyn DiskLock>>> {
        self.0.try_lock(path)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        self.0.free_bytes(dir)
    }
}

impl DiskFile for SparseFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}
