//! Security tests: known attacks, CPU isolation between frontends, and crypto-shredding.

mod attacks;
mod cpu_isolation;
mod crypto_shredding;
mod stolen_backup;
