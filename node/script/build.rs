//! Compiles Lua 5.1 as `mlua` would, but with `src/string_hash.h`.

#![allow(unsafe_code, reason = "the environment is the only way to pass a flag to `lua_src`")]

use std::env;
use std::path::absolute;

fn main() -> std::io::Result<()> {
    let header = absolute("src/string_hash.h")?;
    println!("cargo::rerun-if-changed={}", header.display());
    let flags = format!("{} '-DLUA_USER_H=\"{}\"'", env::var("CFLAGS").unwrap_or_default(), header.display());
    // SAFETY: there is no other thread.
    unsafe {
        env::set_var("CC_SHELL_ESCAPED_FLAGS", "1");
        env::set_var("CFLAGS", flags);
    }
    let lua = lua_src::Build::new().build(lua_src::Lua51);
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    // The linker sees this crate before `mlua`, which needs the rest of the library.
    lua.libs().iter().for_each(|name| println!("cargo::rustc-link-lib=static:+whole-archive={name}"));
    Ok(())
}
