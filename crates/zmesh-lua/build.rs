//! Compiles Lua 5.1 with `whole_strings.h` as its user header.

use std::{env, fs};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=whole_strings.h");
    // A relative path, because CFLAGS is split at spaces.
    env::set_current_dir(env::var("OUT_DIR")?)?;
    fs::write("whole_strings.h", include_str!("whole_strings.h"))?;
    let flags = env::var("CFLAGS").unwrap_or_default();
    env::set_var("CFLAGS", flags + " -I. -DLUA_USER_H=<whole_strings.h>");
    let built = lua_src::Build::new().try_build(lua_src::Lua51)?;

    // The stock library is on the search path too.
    let directory = built.lib_dir();
    fs::rename(directory.join("liblua5.1.a"), directory.join("libzmesh_lua.a"))?;
    println!("cargo:rustc-link-search=native={}", directory.display());
    println!("cargo:rustc-link-lib=static:+whole-archive=zmesh_lua");
    Ok(())
}
