//! The WebAssembly module with which the messenger encrypts all of its chats.
//!
//! The module is not committed, and building it needs more than Rust and a C compiler. A release
//! embeds it with the feature `embed-mls`. A development build reads it at startup if it has been
//! built, so that adding the module needs no rebuild.

use bytes::Bytes;

use crate::file::StaticFile;

/// The output of `api/clients/mls/build-wasm`.
#[derive(Clone, Debug)]
pub struct MlsModule {
    pub(crate) script: Bytes,
    /// The module, compressed with gzip.
    pub(crate) wasm: Bytes,
}

impl MlsModule {
    /// Returns the embedded module.
    #[cfg(feature = "embed-mls")]
    pub fn find() -> Option<Self> {
        let script = include_bytes!(concat!(env!("MLS_MODULE_DIR"), "/heliograph_mls.js"));
        let wasm = include_bytes!(concat!(env!("MLS_MODULE_DIR"), "/heliograph_mls_bg.wasm.gz"));
        Some(Self { script: Bytes::from_static(script), wasm: Bytes::from_static(wasm) })
    }

    /// Reads the module from `$HELIOGRAPH_MLS_WASM`, or else from `mls-wasm` in the build's target
    /// directory. Returns `None` if the module is not there, or if this is an optimized build.
    #[cfg(not(feature = "embed-mls"))]
    pub fn find() -> Option<Self> {
        // An optimized build runs on a server, where any user may own the build machine's path. The
        // module sees the keys of the messenger's users.
        if !cfg!(debug_assertions) {
            return None;
        }
        let directory = std::env::var_os("HELIOGRAPH_MLS_WASM");
        let directory =
            std::path::PathBuf::from(directory.unwrap_or(env!("MLS_MODULE_DIR").into()));
        let read = |name| std::fs::read(directory.join(name)).ok().map(Bytes::from);
        Some(Self { script: read("heliograph_mls.js")?, wasm: read("heliograph_mls_bg.wasm.gz")? })
    }

    /// Returns the module's files and its loader, with their paths under `page/`.
    pub(crate) fn files(&self) -> [(&'static str, StaticFile); 3] {
        let loader = Bytes::from_static(include_bytes!("../../../clients/typescript/mls/index.js"));
        let script = |name, content| (name, StaticFile::new(name, content));
        let wasm = "mls/wasm/heliograph_mls_bg.wasm";
        [
            script("mls/index.js", loader),
            script("mls/wasm/heliograph_mls.js", self.script.clone()),
            (wasm, StaticFile::compressed(wasm, self.wasm.clone())),
        ]
    }
}
