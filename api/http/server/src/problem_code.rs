//! Stable error codes, each with an HTTP status, a title and a default detail text.

use http::StatusCode;

/// An error code that clients receive in an HTTP response or an error frame.
///
/// Codes are part of the public API, so clients can match on them. A frontend defines its own with
/// [`codes!`](crate::codes!).
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("{}", self.0.code)]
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

/// Defines a frontend's problem codes as constants, plus an `ALL` list that tests compare with the
/// documentation.
///
/// Each name is also a type that can be listed in the `responses` of [`utoipa::path`].
#[macro_export]
macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $status:literal $code:literal, $title:literal, $advice:literal;)+) => {
        $($(#[doc = $doc])+
        pub const $name: $crate::ProblemCode = {
            const MEANING: $crate::ProblemCodeInfo = $crate::ProblemCodeInfo::new($status, $code, $title, $advice);
            $crate::ProblemCode::new(&MEANING)
        };

        $crate::problems!(#[doc(hidden)] #[allow(non_camel_case_types, clippy::upper_case_acronyms)] pub $name: $name);)+

        /// All problem codes defined in this module.
        pub const ALL: &[$crate::ProblemCode] = &[$($name),+];
    };
}

/// Defines a type that stands for several problem codes in the `responses` of [`utoipa::path`].
///
/// ```
/// use heliograph_server::{codes, problems};
///
/// problems!(AuthProblems: codes::TOKEN_MISSING, codes::TOKEN_INVALID);
///
/// #[utoipa::path(get, path = "/me", responses((status = 204), AuthProblems, codes::NOT_FOUND))]
/// async fn me() {}
/// ```
#[macro_export]
macro_rules! problems {
    ($(#[$meta:meta])* $visibility:vis $name:ident: $($code:expr),+ $(,)?) => {
        $(#[$meta])*
        #[allow(dead_code, unreachable_pub)]
        $visibility enum $name {}

        impl $crate::IntoResponses for $name {
            fn responses() -> $crate::Responses {
                $crate::problem_responses(&[$($code),+])
            }
        }
    };
}
