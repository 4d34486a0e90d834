//! Tells the crate where `api/clients/mls/build-wasm` puts the MLS module.

use std::{env, path::Path};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    let root = root.expect("this crate is three levels below the workspace");
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into());
    let mut directory = root.join(target).join("mls-wasm");
    if cfg!(feature = "embed-mls") {
        println!("cargo::rerun-if-env-changed=HELIOGRAPH_MLS_WASM");
        directory = env::var_os("HELIOGRAPH_MLS_WASM").map_or(directory, |path| root.join(path));
        if !directory.join("heliograph_mls_bg.wasm.gz").is_file() {
            println!(
                "cargo::error=cannot embed the MLS module: it is not in {}. Run \
                 api/clients/mls/build-wasm, and then build again.",
                directory.display()
            );
        }
    }
    println!("cargo::rustc-env=MLS_MODULE_DIR={}", directory.display());
}
