//! Compiles the part of libsodium that libzmq calls, for Linux on x86-64.
//!
//! `libsodium-sys-stable` configures and makes the whole library, with 25 crates that unpack it.
//! `.cargo/config.toml` turns its build script off, and this takes the same, unchanged sources from
//! its archive. Other targets, and builds without that file, keep the crate's own build.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use zeromq_src::LibLocation;

/// The version in `Cargo.toml`. Check the lists below when it changes.
const PACKAGE: &str = "libsodium-sys-stable-1.24.3";
const ARCHIVE: &str = "LATEST.tar.gz";

/// `crypto_box`, `crypto_secretbox`, random numbers and guarded memory, with what they call.
const SOURCES: &str = "
    crypto_box/crypto_box.c
    crypto_box/crypto_box_easy.c
    crypto_box/curve25519xsalsa20poly1305/box_curve25519xsalsa20poly1305.c
    crypto_core/ed25519/ref10/ed25519_ref10.c
    crypto_core/hsalsa20/ref2/core_hsalsa20_ref2.c
    crypto_hash/sha512/cp/hash_sha512_cp.c
    crypto_onetimeauth/poly1305/donna/poly1305_donna.c
    crypto_onetimeauth/poly1305/onetimeauth_poly1305.c
    crypto_onetimeauth/poly1305/sse2/poly1305_sse2.c
    crypto_scalarmult/crypto_scalarmult.c
    crypto_scalarmult/curve25519/ref10/x25519_ref10.c
    crypto_scalarmult/curve25519/sandy2x/curve25519_sandy2x.c
    crypto_scalarmult/curve25519/sandy2x/fe51_invert.c
    crypto_scalarmult/curve25519/sandy2x/fe_frombytes_sandy2x.c
    crypto_scalarmult/curve25519/sandy2x/sandy2x.S
    crypto_scalarmult/curve25519/scalarmult_curve25519.c
    crypto_secretbox/crypto_secretbox.c
    crypto_secretbox/crypto_secretbox_easy.c
    crypto_secretbox/xsalsa20poly1305/secretbox_xsalsa20poly1305.c
    crypto_stream/chacha20/dolbeau/chacha20_dolbeau-avx2.c
    crypto_stream/chacha20/dolbeau/chacha20_dolbeau-avx512.c
    crypto_stream/chacha20/dolbeau/chacha20_dolbeau-ssse3.c
    crypto_stream/chacha20/ref/chacha20_ref.c
    crypto_stream/chacha20/stream_chacha20.c
    crypto_stream/salsa20/stream_salsa20.c
    crypto_stream/salsa20/xmm6/salsa20_xmm6-asm.S
    crypto_stream/salsa20/xmm6/salsa20_xmm6.c
    crypto_stream/salsa20/xmm6int/salsa20_xmm6int-avx2.c
    crypto_stream/salsa20/xmm6int/salsa20_xmm6int-avx512.c
    crypto_stream/xsalsa20/stream_xsalsa20.c
    crypto_verify/verify.c
    randombytes/randombytes.c
    randombytes/sysrandom/randombytes_sysrandom.c
    sodium/core.c
    sodium/runtime.c
    sodium/utils.c";

/// What libsodium's `configure` finds on this target, as far as those sources ask. The vector
/// instructions are selected at run time.
const DEFINES: &str = "
    CONFIGURED HAVE_ALLOCA HAVE_ALLOCA_H HAVE_AMD64_ASM HAVE_ATOMIC_OPS HAVE_AVX2INTRIN_H
    HAVE_AVX512FINTRIN_H HAVE_AVXINTRIN_H HAVE_AVX_ASM HAVE_C11_MEMORY_FENCES HAVE_CET_H HAVE_CPUID
    HAVE_C_VARARRAYS HAVE_EMMINTRIN_H HAVE_EXPLICIT_BZERO HAVE_GCC_MEMORY_FENCES HAVE_GETENTROPY
    HAVE_GETRANDOM HAVE_INLINE_ASM HAVE_MADVISE HAVE_MLOCK HAVE_MMAP HAVE_MMINTRIN_H HAVE_MPROTECT
    HAVE_NANOSLEEP HAVE_PMMINTRIN_H HAVE_POSIX_MEMALIGN HAVE_PTHREAD HAVE_RAISE HAVE_RDRAND
    HAVE_SMMINTRIN_H HAVE_SYSCONF HAVE_SYS_MMAN_H HAVE_SYS_PARAM_H HAVE_SYS_RANDOM_H HAVE_TI_MODE
    HAVE_TMMINTRIN_H HAVE_WEAK_SYMBOLS HAVE_WMMINTRIN_H HAVE_XGETBV_ASM MINIMAL
    NATIVE_LITTLE_ENDIAN _GNU_SOURCE";

/// `sodium_init` selects an implementation of each of these, although libzmq uses none.
const LEFT_OUT: &str = "aead_aegis128l aead_aegis256 generichash_blake2b pwhash_argon2";

/// Builds `libsodium.a` in `out_dir`.
pub(crate) fn build(out_dir: &Path) -> LibLocation {
    let unpacked = Command::new("tar").arg("-xzf").arg(archive()).arg("-C").arg(out_dir).status();
    assert!(unpacked.is_ok_and(|status| status.success()), "`tar` cannot unpack libsodium");
    let root = out_dir.join("libsodium-stable");
    let sources = root.join("src/libsodium");
    let include = sources.join("include");
    // `configure` would generate this header. The archive has its result for Visual Studio.
    fs::copy(root.join("builds/msvc/version.h"), include.join("sodium/version.h"))
        .expect("OUT_DIR is writable");

    let stubs = out_dir.join("left_out.c");
    let stub =
        |name| format!("int _crypto_{name}_pick_best_implementation(void) {{ return 0; }}\n");
    fs::write(&stubs, LEFT_OUT.split(' ').map(stub).collect::<String>())
        .expect("OUT_DIR is writable");

    let mut build = cc::Build::new();
    for define in DEFINES.split_whitespace() {
        build.define(define, "1");
    }
    build
        .define("ASM_HIDE_SYMBOL", ".hidden")
        .flags(["-fno-strict-aliasing", "-fno-strict-overflow", "-fvisibility=hidden"])
        .include(include.join("sodium"))
        .files(SOURCES.split_whitespace().map(|file| sources.join(file)))
        .file(stubs)
        .warnings(false)
        // `zeromq-src` links the library, after libzmq.
        .cargo_metadata(false)
        .compile("sodium");
    LibLocation::new(out_dir, include)
}

/// Finds the archive where Cargo has unpacked the crate, whose checksum it has verified.
fn archive() -> PathBuf {
    println!("cargo:rerun-if-env-changed=SODIUM_DIST_DIR");
    if let Some(directory) = env::var_os("SODIUM_DIST_DIR") {
        return Path::new(&directory).join(ARCHIVE);
    }
    let default_home = || Path::new(&env::var_os("HOME").unwrap_or_default()).join(".cargo");
    let home = env::var_os("CARGO_HOME").map_or_else(default_home, PathBuf::from);
    let registries = fs::read_dir(home.join("registry/src")).into_iter().flatten().flatten();
    let mut archives = registries.map(|registry| registry.path().join(PACKAGE).join(ARCHIVE));
    archives.find(|archive| archive.exists()).unwrap_or_else(|| {
        panic!("{PACKAGE} is not in Cargo's registry; set SODIUM_DIST_DIR to its directory")
    })
}
