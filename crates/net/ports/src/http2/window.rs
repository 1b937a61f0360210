//! The window of a connection's streams: how much of a request a client may send before it is read.
//!
//! A request that waits for memory occupies its window, so a connection begins with the narrow [`Budget::stream_window`]. A longer
//! request then needs several round trips. So a connection that sends such requests gets a wide window, until one of its requests
//! has to wait or its headroom is needed.
//!
//! Until the client has learned of that, it can send more than the budget counts for its waiting requests, but at most
//! [`CONNECTION_WINDOW`] more. That is the headroom which it needs.

use admission::{Budget, Connection, Headroom, Resource, WIDE_STREAM_WINDOW};

use crate::http_limits::CONNECTION_WINDOW;

/// The state of the window. The default is narrow.
#[derive(Default)]
pub(super) struct StreamWindow {
    is_wide: bool,
    /// Held until the client has acknowledged a narrow window again.
    headroom: Option<Headroom>,
}

impl StreamWindow {
    /// Returns true if it has announced a size. `announce` returns false while the last size is not acknowledged.
    pub(super) fn adjust(
        &mut self,
        budget: &Budget,
        connection: &Connection,
        announce: impl FnOnce(usize) -> bool,
    ) -> bool {
        let narrow = budget.stream_window();
        let may_be_wide = connection.longest_upload() > narrow && connection.held(Resource::Queue) == 0;
        match &self.headroom {
            None if may_be_wide && connection.held(Resource::Requests) > 0 => {
                let headroom = budget.try_headroom(CONNECTION_WINDOW as usize);
                self.headroom = headroom.filter(|_| announce(WIDE_STREAM_WINDOW));
                self.is_wide = self.headroom.is_some();
                self.is_wide
            }
            None => false,
            Some(headroom) if self.is_wide && may_be_wide && headroom.is_free() => false,
            Some(_) => {
                // The size is announced twice, since h2 reports an acknowledgment only by accepting the next size.
                let is_announced = announce(narrow);
                if is_announced && !std::mem::take(&mut self.is_wide) {
                    self.headroom = None;
                }
                is_announced
            }
        }
    }
}
