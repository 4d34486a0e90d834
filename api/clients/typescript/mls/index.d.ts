/** The loaded module, which `Client.openGroups` of `heliograph-client` takes. */
export interface MlsModule {
  Driver: new () => { call(json: string): string; free(): void };
}

/**
 * Loads and compiles the WebAssembly module. Later calls return the same module.
 *
 * `source` is the URL or the content of `heliograph_mls_bg.wasm`. The default is the file in this
 * package. Pass `source` if your bundler does not copy that file by itself. If the module cannot be
 * loaded, the error has the `code` `module_missing`.
 */
export function loadMls(source?: string | URL | BufferSource): Promise<MlsModule>;
