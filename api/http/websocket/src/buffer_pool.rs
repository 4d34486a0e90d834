//! Thread-local buffers that active connections borrow, so that idle connections hold none.

use std::cell::{Cell, RefCell};

/// Size of the read buffer. An 80 KiB frame takes two reads, and many small frames fit in one.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of pooled write buffers per thread. Only one is in active use at a time. The
/// others come from connections whose writes blocked.
const MAX_POOLED_WRITE_BUFFERS: usize = 4;
/// Maximum capacity of a pooled write buffer. Larger buffers are freed.
const MAX_POOLED_BUFFER_BYTES: usize = 256 * 1024;

thread_local! {
    static READ_BUFFER: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
    static WRITE_BUFFERS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Calls `f` with this thread's read buffer.
pub fn with_read_buffer<R>(f: impl FnOnce(&mut [u8]) -> R) -> R {
    let mut buffer =
        READ_BUFFER.take().unwrap_or_else(|| vec![0; READ_BUFFER_BYTES].into_boxed_slice());
    let result = f(&mut buffer);
    READ_BUFFER.set(Some(buffer));
    result
}

/// Takes an empty write buffer from this thread's pool, or creates a new one.
pub fn take_write_buffer() -> Vec<u8> {
    WRITE_BUFFERS.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Returns a write buffer to this thread's pool.
pub fn return_write_buffer(mut buffer: Vec<u8>) {
    if buffer.capacity() == 0 || buffer.capacity() > MAX_POOLED_BUFFER_BYTES {
        return;
    }
    buffer.clear();
    WRITE_BUFFERS.with_borrow_mut(|buffers| {
        if buffers.len() < MAX_POOLED_WRITE_BUFFERS {
            buffers.push(buffer);
        }
    });
}
