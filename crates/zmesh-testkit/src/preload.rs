//! Compiles the libraries that tests load into their processes with `LD_PRELOAD`.

use std::ffi::OsString;
use std::path::Path;

/// Environment variables for a child process.
pub(crate) type Variables = Vec<(&'static str, OsString)>;

/// Compiles `NAME.cc` of this crate, and returns the variables that load it.
pub(crate) fn compile(name: &str) -> Variables {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/{name}.cc"));
    let dir = crate::target::scratch_dir();
    let library = format!("{name}.so");
    // Another test process may be using the library, so it is replaced atomically.
    let draft = dir.join(format!("{library}.{}", std::process::id()));
    let mut compiler = crate::command("c++");
    compiler.args(["-std=c++17", "-O1", "-shared", "-fPIC", "-o"]).arg(&draft).arg(&source);
    let compiled = compiler.arg("-ldl").output().expect("a C++ compiler");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    std::fs::rename(draft, dir.join(&library)).unwrap();
    // The loader splits `LD_PRELOAD` at spaces, which the path of a checkout may have.
    let inherited = std::env::var_os("LD_LIBRARY_PATH");
    let dirs = [dir].into_iter().chain(inherited.iter().flat_map(std::env::split_paths));
    vec![("LD_PRELOAD", library.into()), ("LD_LIBRARY_PATH", std::env::join_paths(dirs).unwrap())]
}
