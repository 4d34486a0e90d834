//! The state of the dashboard, and its reaction to keys and to new data.

use std::{collections::VecDeque, ops::ControlFlow};

use heliograph_cluster_api::admin::ClusterStatus;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use tokio::time::Instant;

use super::{
    charts,
    tables::{NODE_COLUMNS, SHARD_COLUMNS, Sort},
};

/// Number of samples that each chart keeps. A chart shows one sample per column, and no chart is
/// wider than this.
const MAX_SAMPLES: usize = 300;

/// A list in the lower part of the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tab {
    Nodes,
    Shards,
    Problems,
}

impl Tab {
    pub(super) const ALL: [Self; 3] = [Self::Nodes, Self::Shards, Self::Problems];

    /// Returns the titles of the columns. The problem list is not a table and has none.
    pub(super) fn columns(self) -> &'static [&'static str] {
        match self {
            Self::Nodes => NODE_COLUMNS,
            Self::Shards => SHARD_COLUMNS,
            Self::Problems => &[],
        }
    }
}

/// The scroll position and the order of one list.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListState {
    /// The first visible row. Drawing limits it to the length of the list.
    pub(super) offset: usize,
    pub(super) sort: Sort,
}

pub(super) struct Dashboard {
    /// The last status that was received.
    pub(super) status: ClusterStatus,
    pub(super) received_at: Instant,
    /// The error of the last request, if it failed.
    pub(super) error: Option<String>,
    /// The value of each chart at each request, newest first.
    pub(super) history: VecDeque<[Option<u64>; 6]>,
    pub(super) tab: Tab,
    lists: [ListState; Tab::ALL.len()],
    /// The number of list rows that fit on the screen when it was last drawn.
    pub(super) page_rows: usize,
}

impl Dashboard {
    pub(super) fn new(status: ClusterStatus, now: Instant) -> Self {
        Self {
            history: [charts::readings(&status).map(|reading| reading.value)].into(),
            status,
            received_at: now,
            error: None,
            tab: Tab::Nodes,
            lists: Tab::ALL.map(|_| ListState { offset: 0, sort: Sort::PROBLEMS_FIRST }),
            page_rows: 1,
        }
    }

    pub(super) fn on_status(&mut self, status: ClusterStatus, now: Instant) {
        self.record(charts::readings(&status).map(|reading| reading.value));
        (self.status, self.received_at, self.error) = (status, now, None);
    }

    /// Keeps the last status on the screen, and leaves a gap in the charts.
    pub(super) fn on_error(&mut self, error: String) {
        self.record(Default::default());
        self.error = Some(error);
    }

    fn record(&mut self, values: [Option<u64>; 6]) {
        self.history.push_front(values);
        self.history.truncate(MAX_SAMPLES);
    }

    /// Returns the state of the visible list.
    pub(super) fn list(&mut self) -> &mut ListState {
        &mut self.lists[self.tab as usize]
    }

    /// Handles a key. Returns `Break` if the user wants to quit.
    pub(super) fn on_key(&mut self, key: KeyEvent) -> ControlFlow<()> {
        let (page, columns) = (self.page_rows, self.tab.columns().len().max(1));
        let (tab, tabs) = (self.tab as usize, Tab::ALL.len());
        let ListState { offset, sort } = self.list();
        let mut sort_by = |column: usize| {
            *sort = Sort { column: (sort.column + column) % columns, is_reversed: false };
            0
        };
        match key.code {
            // In raw mode, Ctrl-C is a key instead of a signal.
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                return ControlFlow::Break(());
            }
            KeyCode::Char('q') | KeyCode::Esc => return ControlFlow::Break(()),
            KeyCode::Down | KeyCode::Char('j') => *offset = offset.saturating_add(1),
            KeyCode::Up | KeyCode::Char('k') => *offset = offset.saturating_sub(1),
            KeyCode::PageDown | KeyCode::Char(' ') => *offset = offset.saturating_add(page),
            KeyCode::PageUp => *offset = offset.saturating_sub(page),
            KeyCode::Home | KeyCode::Char('g') => *offset = 0,
            KeyCode::End | KeyCode::Char('G') => *offset = usize::MAX,
            KeyCode::Right | KeyCode::Char('l') => *offset = sort_by(1),
            KeyCode::Left | KeyCode::Char('h') => *offset = sort_by(columns - 1),
            KeyCode::Char('r') => (*offset, sort.is_reversed) = (0, !sort.is_reversed),
            KeyCode::Tab => self.tab = Tab::ALL[(tab + 1) % tabs],
            KeyCode::BackTab => self.tab = Tab::ALL[(tab + tabs - 1) % tabs],
            KeyCode::Char(digit @ '1'..='3') => self.tab = Tab::ALL[digit as usize - '1' as usize],
            _ => {}
        }
        ControlFlow::Continue(())
    }
}
