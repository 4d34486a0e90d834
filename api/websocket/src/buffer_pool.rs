//! Buffers of the thread, lent to whichever connection is at work: an idle one holds none.

use std::cell::{Cell, RefCell};

/// Bytes read at once: a full frame of 80 KiB comes in two reads, many small ones in one.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Write buffers kept a thread: one is in use at a time, others belong to blocked connections.
const MAX_POOLED_WRITE_BUFFERS: usize = 4;
/// A write buffer that grew beyond this is not kept.
const MAX_POOLED_BUFFER_BYTES: usize = 256 * 1024;

thread_local! {
    static READ_BUFFER: Cell<Option<Box<[u8]>>> = const { Cell::new(None) };
    static WRITE_BUFFERS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Lends the thread's read buffer.
pub fn with_read_buffer<R>(f: impl FnOnce(&mut [u8]) -> R) -> R {
    let mut buffer =
        READ_BUFFER.take().unwrap_or_else(|| vec![0; READ_BUFFER_BYTES].into_boxed_slice());
    let result = f(&mut buffer);
    READ_BUFFER.set(Some(buffer));
    result
}

/// An empty write buffer, with capacity where the thread has one.
pub fn take_write_buffer() -> Vec<u8> {
    WRITE_BUFFERS.with_borrow_mut(Vec::pop).unwrap_or_default()
}

/// Gives a write buffer back.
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
