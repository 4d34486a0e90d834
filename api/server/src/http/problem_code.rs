//! Stable codes for what goes wrong, each with its status and words.

use std::fmt;

use http::StatusCode;

/// What goes wrong, as clients learn it over HTTP or in an error frame. Stable: codes are added, never
/// renamed. A door adds its own by [`codes!`](crate::codes!).
#[derive(Clone, Copy)]
pub struct ProblemCode(&'static ProblemCodeInfo);

/// What a [`ProblemCode`] says.
#[doc(hidden)]
pub struct ProblemCodeInfo {
    code: &'static str,
    status: StatusCode,
    title: &'static str,
    default_detail: &'static str,
}

#[doc(hidden)]
impl ProblemCodeInfo {
    /// Only for constants, so that `status` is checked when it is compiled.
    pub const fn new(
        status: u16,
        code: &'static str,
        title: &'static str,
        default_detail: &'static str,
    ) -> Self {
        match StatusCode::from_u16(status) {
            Ok(status) => Self { code, status, title, default_detail },
            Err(_) => panic!("no status of HTTP"),
        }
    }
}

impl ProblemCode {
    #[doc(hidden)]
    pub const fn new(info: &'static ProblemCodeInfo) -> Self {
        Self(info)
    }

    /// The code on the wire.
    pub const fn as_str(self) -> &'static str {
        self.0.code
    }

    /// The HTTP status it comes with.
    pub const fn status(self) -> StatusCode {
        self.0.status
    }

    /// What it is, the same each time.
    pub const fn title(self) -> &'static str {
        self.0.title
    }

    /// What to do about it, where nothing more is known.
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

/// Constants for the codes of a door, and `ALL` of them: for a test that they are explained.
#[macro_export]
macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $status:literal $code:literal, $title:literal, $advice:literal;)+) => {
        $($(#[doc = $doc])+
        pub const $name: $crate::ProblemCode = {
            const MEANING: $crate::ProblemCodeInfo = $crate::ProblemCodeInfo::new($status, $code, $title, $advice);
            $crate::ProblemCode::new(&MEANING)
        };)+

        /// All of them.
        pub const ALL: &[$crate::ProblemCode] = &[$($name),+];
    };
}
