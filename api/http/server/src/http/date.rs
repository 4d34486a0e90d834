//! The `Date` header of responses.
//!
//! hyper caches its own `Date` header until the wall clock passes the cached time. After a clock
//! that was ahead is corrected, hyper would keep sending the future date.

use std::{
    cell::RefCell,
    time::{SystemTime, UNIX_EPOCH},
};

use http::HeaderValue;

thread_local! {
    /// The last second that this thread formatted, and the result.
    static CACHED: RefCell<Option<(u64, HeaderValue)>> = const { RefCell::new(None) };
}

/// Returns the header value for the current time.
#[expect(clippy::disallowed_methods, reason = "the header reports this machine's wall clock")]
pub(crate) fn now() -> HeaderValue {
    format_cached(SystemTime::now().max(UNIX_EPOCH))
}

fn format_cached(time: SystemTime) -> HeaderValue {
    let second = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    CACHED.with_borrow_mut(|cached| {
        cached.take_if(|(cached_second, _)| *cached_second != second);
        let format = || {
            let text = httpdate::fmt_http_date(time);
            (second, HeaderValue::try_from(text).expect("an HTTP date is ASCII"))
        };
        cached.get_or_insert_with(format).1.clone()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn date_follows_backward_clock_jump() {
        let day = |number: u64| format_cached(UNIX_EPOCH + Duration::from_secs(number * 86_400));
        assert_eq!(day(365), "Fri, 01 Jan 1971 00:00:00 GMT");
        assert_eq!(day(0), "Thu, 01 Jan 1970 00:00:00 GMT");
    }
}
