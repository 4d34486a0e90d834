//! The JavaScript interface.

use wasm_bindgen::prelude::wasm_bindgen;

/// Runs the group operations of one device.
#[wasm_bindgen]
#[derive(Default)]
pub struct Driver(heliograph_mls::Driver);

#[wasm_bindgen]
impl Driver {
    /// Creates a driver, whose first command must be `open`.
    #[wasm_bindgen(constructor)]
    pub fn new() -> Self {
        Self::default()
    }

    /// Processes one JSON message, and returns the next one.
    pub fn call(&mut self, input: &str) -> String {
        self.0.call(input.as_bytes())
    }
}
