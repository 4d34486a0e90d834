//! Message priorities.

use serde::{Deserialize, Serialize};

/// The number of priority levels.
pub const PRIORITY_COUNT: usize = 4;

/// A message's priority. Higher priorities are delivered first.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(try_from = "u8", into = "u8")]
pub enum Priority {
    /// Priority level 0, the lowest.
    Low = 0,
    /// Priority level 1, the default.
    #[default]
    Normal = 1,
    /// Priority level 2.
    High = 2,
    /// Priority level 3, the highest.
    Urgent = 3,
}

impl Priority {
    /// All priorities, highest first.
    pub const ALL: [Self; PRIORITY_COUNT] = [Self::Urgent, Self::High, Self::Normal, Self::Low];

    /// Returns the numeric level, from 0 (low) to 3 (urgent).
    pub fn level(self) -> u8 {
        self.into()
    }

    /// Returns the priority's name in the client protocol.
    pub fn name(self) -> &'static str {
        match self {
            Self::Low => "low",
            Self::Normal => "normal",
            Self::High => "high",
            Self::Urgent => "urgent",
        }
    }
}

impl From<Priority> for u8 {
    fn from(priority: Priority) -> Self {
        priority as Self
    }
}

impl TryFrom<u8> for Priority {
    type Error = &'static str;
    fn try_from(level: u8) -> Result<Self, Self::Error> {
        Self::ALL.into_iter().find(|it| it.level() == level).ok_or("priority must be 0 to 3")
    }
}
