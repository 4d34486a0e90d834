//! TODO: describe this module.

mod attacks;
mod cpu_isolation;
mod crypto_shredding;
