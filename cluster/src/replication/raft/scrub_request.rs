//! A request to scrub one replica at once, because its group is about to lose copies.

use parking_lot::Mutex;

/// The latest request to scrub a replica, with the version of the placement that needs the scrub.
#[derive(Default)]
pub(crate) struct ScrubRequest(Mutex<Option<(u64, Progress)>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Waiting,
    Running,
    Passed,
}

impl ScrubRequest {
    /// Returns `true` if a scrub that was requested for this placement version has passed.
    /// Otherwise, requests a scrub, unless one is waiting or running.
    pub(crate) fn poll(&self, version: u64) -> bool {
        let mut request = self.0.lock();
        request.take_if(|(requested, _)| *requested != version);
        request.get_or_insert((version, Progress::Waiting)).1 == Progress::Passed
    }

    /// Returns `true` if a requested scrub has not finished.
    pub(crate) fn is_pending(&self) -> bool {
        self.0.lock().is_some_and(|(_, progress)| progress != Progress::Passed)
    }

    /// Records that a scrub pass starts, which will cover a waiting request.
    pub(crate) fn start(&self) {
        if let Some((_, progress @ Progress::Waiting)) = &mut *self.0.lock() {
            *progress = Progress::Running;
        }
    }

    /// Records that the scrub pass has ended. The pass does not count for a request that arrived
    /// after its start, or that was canceled.
    pub(crate) fn finish(&self) {
        if let Some((_, progress @ Progress::Running)) = &mut *self.0.lock() {
            *progress = Progress::Passed;
        }
    }

    /// Drops the request, because data could not be verified. The next poll requests a new scrub.
    pub(crate) fn cancel(&self) {
        self.0.lock().take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_faultless_pass_that_starts_after_the_request_counts() {
        let request = ScrubRequest::default();
        request.start();
        assert!(!request.poll(1));
        request.finish();
        assert!(!request.poll(1));

        request.start();
        request.cancel();
        assert!(!request.poll(1));
        request.finish();
        assert!(!request.poll(1) && request.is_pending());

        request.start();
        request.finish();
        assert!(request.poll(1) && !request.is_pending());
        assert!(!request.poll(2));
    }
}
