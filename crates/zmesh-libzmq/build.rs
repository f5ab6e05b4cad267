//! Builds libzmq 4.3.5 from source with libsodium and links it statically.
//!
//! `zeromq-src` writes an empty `platform.hpp`; whatever CMake would have detected has to be given
//! as defines. Without them libzmq's timers follow the wall clock, `ZMQ_TCP_KEEPALIVE` does
//! nothing, sockets leak into child processes and every signal costs a socket pair.

mod sodium;

use std::path::Path;
use std::{env, fs};

/// Features of Linux with glibc or musl, named as in libzmq's `platform.hpp.in`.
///
/// `HAVE_FORK` is left out on purpose: with it libzmq calls `getpid` on every wait and
/// every signal, six times per round trip, to support child processes that keep using sockets after
/// a fork without exec. An async runtime does not survive such a fork either.
const LINUX_DEFINES: &[&str] = &[
    "HAVE_ACCEPT4=1",
    "HAVE_CLOCK_GETTIME=1",
    "HAVE_MKDTEMP=1",
    "HAVE_POSIX_MEMALIGN=1",
    "ZMQ_CACHELINE_SIZE=64",
    "ZMQ_HAVE_EVENTFD=1",
    "ZMQ_HAVE_EVENTFD_CLOEXEC=1",
    "ZMQ_HAVE_IFADDRS=1",
    "ZMQ_HAVE_O_CLOEXEC=1",
    "ZMQ_HAVE_PTHREAD_SETNAME_2=1",
    "ZMQ_HAVE_PTHREAD_SET_AFFINITY=1",
    "ZMQ_HAVE_SOCK_CLOEXEC=1",
    "ZMQ_HAVE_SO_BINDTODEVICE=1",
    "ZMQ_HAVE_SO_KEEPALIVE=1",
    "ZMQ_HAVE_SO_PEERCRED=1",
    "ZMQ_HAVE_TCP_KEEPCNT=1",
    "ZMQ_HAVE_TCP_KEEPIDLE=1",
    "ZMQ_HAVE_TCP_KEEPINTVL=1",
    "ZMQ_HAVE_UIO=1",
    "ZMQ_IOTHREAD_POLLER_USE_EPOLL_CLOEXEC=1",
];

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=sodium.rs");
    println!("cargo:rerun-if-changed=unity.sh");
    let var = |name: &str| env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));

    if var("CARGO_CFG_TARGET_OS") == "linux" {
        // The `cc` crate, which zeromq-src builds with, reads CXXFLAGS.
        let mut flags = env::var("CXXFLAGS").unwrap_or_default();
        for define in LINUX_DEFINES {
            flags.push_str(" -D");
            flags.push_str(define);
        }
        // SAFETY of set_var: the build script has one thread.
        env::set_var("CXXFLAGS", flags);
    }

    let sodium = match env::var("DEP_SODIUM_LIB") {
        Ok(library) => zeromq_src::LibLocation::new(library, var("DEP_SODIUM_INCLUDE")),
        Err(_) => sodium::build(Path::new(&var("OUT_DIR"))),
    };

    #[cfg(unix)]
    compile_as_one_file(Path::new(&var("OUT_DIR")));

    zeromq_src::Build::new().with_libsodium(Some(sodium)).build();
}

/// Most of the time for each of libzmq's 120 files goes into the same headers and templates, and
/// `zeromq-src` has no option for a unity build.
#[cfg(unix)]
fn compile_as_one_file(out_dir: &Path) {
    use std::os::unix::fs::PermissionsExt;

    // The `cc` crate takes the first of these variables that is set.
    let target = env::var("TARGET").unwrap_or_default();
    let kind = if env::var("HOST").is_ok_and(|host| host == target) { "HOST" } else { "TARGET" };
    let first = format!("CXX_{target}");
    let names =
        [first.clone(), first.replace(['-', '.'], "_"), format!("{kind}_CXX"), "CXX".into()];
    let given = names.iter().find_map(env::var_os).filter(|it| !it.is_empty());
    let found = || cc::Build::new().cpp(true).get_compiler().path().into();
    env::set_var("UNITY_CXX", given.unwrap_or_else(found));
    let script = out_dir.join("unity");
    fs::write(out_dir.join("empty.cpp"), "").expect("OUT_DIR is writable");
    fs::write(&script, include_str!("unity.sh")).expect("OUT_DIR is writable");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).expect("the script is ours");
    env::set_var(first, script);
}
