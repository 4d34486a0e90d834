//! Stable error codes, each with an HTTP status, a title and a default detail text.

use std::fmt;

use http::StatusCode;

/// An error code that clients receive in an HTTP response or an error frame.
///
/// Codes are part of the public API, so clients can match on them. A frontend defines its own with
/// [`codes!`](crate::codes!).
#[derive(Clone, Copy)]
pub struct ProblemCode(&'static ProblemCodeInfo);

/// The static data behind a [`ProblemCode`].
#[doc(hidden)]
pub struct ProblemCodeInfo {
    code: &'static str,
    status: StatusCode,
    title: &'static str,
    default_detail: &'static str,
}

#[doc(hidden)]
impl ProblemCodeInfo {
    /// Creates the data for a code. Call it only in constants, so that `status` is checked at
    /// compile time.
    pub const fn new(
        status: u16,
        code: &'static str,
        title: &'static str,
        default_detail: &'static str,
    ) -> Self {
        match StatusCode::from_u16(status) {
            Ok(status) => Self { code, status, title, default_detail },
            Err(_) => panic!("invalid HTTP status code"),
        }
    }
}

impl ProblemCode {
    #[doc(hidden)]
    pub const fn new(info: &'static ProblemCodeInfo) -> Self {
        Self(info)
    }

    /// Returns the code as it is sent to clients.
    pub const fn as_str(self) -> &'static str {
        self.0.code
    }

    /// Returns the HTTP status for this code.
    pub const fn status(self) -> StatusCode {
        self.0.status
    }

    /// Returns the short summary, which is the same for every occurrence of the problem.
    pub const fn title(self) -> &'static str {
        self.0.title
    }

    /// Returns the `detail` text that is used when a problem has no specific one.
    pub const fn default_detail(self) -> &'static str {
        self.0.default_detail
    }
}

impl PartialEq for ProblemCode {
    fn eq(&self, other: &Self) -> bool {
        self.0.code == other.0.code
    }
}

impl Eq for ProblemCode {}

impl fmt::Debug for ProblemCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.code)
    }
}

/// Defines a frontend's problem codes as constants, plus an `ALL` list that tests compare with the
/// documentation.
#[macro_export]
macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $status:literal $code:literal, $title:literal, $advice:literal;)+) => {
        $($(#[doc = $doc])+
        pub const $name: $crate::ProblemCode = {
            const MEANING: $crate::ProblemCodeInfo = $crate::ProblemCodeInfo::new($status, $code, $title, $advice);
            $crate::ProblemCode::new(&MEANING)
        };)+

        /// All problem codes defined in this module.
        pub const ALL: &[$crate::ProblemCode] = &[$($name),+];
    };
}
