//! Requests that wait for a result.

/// A request that waits for a `T`.
pub trait Waiter<T> {
    /// Ends the request with this result.
    fn complete(self, result: T);

    /// True if the client has disconnected.
    fn is_cancelled(&self) -> bool;

    /// True if the request's caller has gone. Unlike [`Waiter::is_cancelled`], this is also true if a task
    /// that outlives the caller still waits for the result. The request's proposal is then dropped, unless it
    /// is already in a Raft log.
    fn is_abandoned(&self) -> bool {
        self.is_cancelled()
    }

    /// Tells the waiter that its proposal was probably lost when the leader was lost. Called only for a
    /// waiter that ignores the request timeout, and so keeps waiting.
    fn report_lost(&self) {}

    /// True if the waiter needs the result even after the request timeout. That is the case for a request
    /// whose effect must be undone if its client has left before the result arrives.
    fn ignores_request_timeout(&self) -> bool {
        false
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::{Cell, RefCell};
    use std::rc::Rc;

    use super::*;

    /// A request of a test. Clones share its state.
    #[derive(Debug)]
    pub(crate) struct TestWaiter<T>(Rc<(RefCell<Option<T>>, Cell<bool>)>);

    impl<T> Default for TestWaiter<T> {
        fn default() -> Self {
            TestWaiter(Rc::default())
        }
    }

    impl<T> Clone for TestWaiter<T> {
        fn clone(&self) -> Self {
            TestWaiter(Rc::clone(&self.0))
        }
    }

    impl<T> TestWaiter<T> {
        /// The result since the last call.
        pub(crate) fn result(&self) -> Option<T> {
            self.0.0.take()
        }

        /// Disconnects the client.
        pub(crate) fn cancel(&self) {
            self.0.1.set(true);
        }
    }

    impl<T> Waiter<T> for TestWaiter<T> {
        fn complete(self, result: T) {
            *self.0.0.borrow_mut() = Some(result);
        }

        fn is_cancelled(&self) -> bool {
            self.0.1.get()
        }
    }
}
