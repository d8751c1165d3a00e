//! Gives the interpreter's native functions access to the host of the running script.
//!
//! Functions that are registered in Lua outlive every run, while a host lives for only one run. Creating the functions
//! again for each run would cost more than most scripts do.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. The pointer is set only while [`CurrentHost::scope`] runs, which borrows the host exclusively for that time.
//! 2. Every user takes the pointer out first and puts it back afterwards, so at most one reference exists at a time.

#![allow(unsafe_code, reason = "a borrow that ends with a call, seen from what lives longer; see the invariants above")]

use std::cell::Cell;
use std::ptr::NonNull;

use crate::interpreter::Host;

#[derive(Default)]
pub(crate) struct CurrentHost(Cell<Option<NonNull<dyn Host>>>);

impl CurrentHost {
    /// Makes `host` available to [`with_host`](Self::with_host) while `run` executes.
    pub(crate) fn scope<R>(&self, host: &mut dyn Host, run: impl FnOnce() -> R) -> R {
        /// Restores the previous pointer, even if `run` panics.
        struct ScopeGuard<'a>(&'a CurrentHost, Option<NonNull<dyn Host>>);
        impl Drop for ScopeGuard<'_> {
            fn drop(&mut self) {
                self.0.0.set(self.1);
            }
        }
        let host = NonNull::from(host);
        // SAFETY: only the lifetime changes, and `ScopeGuard` removes the pointer before the borrow ends (1).
        let host = unsafe { std::mem::transmute::<NonNull<dyn Host + '_>, NonNull<dyn Host + 'static>>(host) };
        let _guard = ScopeGuard(self, self.0.replace(Some(host)));
        run()
    }

    /// Calls the closure with the host. Returns `None` if no script is running or the host is already borrowed.
    pub(crate) fn with_host<R>(&self, use_host: impl FnOnce(&mut dyn Host) -> R) -> Option<R> {
        /// Puts the pointer back, even if the closure panics.
        struct BorrowGuard<'a>(&'a CurrentHost, NonNull<dyn Host>);
        impl Drop for BorrowGuard<'_> {
            fn drop(&mut self) {
                self.0.0.set(Some(self.1));
            }
        }
        let mut guard = BorrowGuard(self, self.0.take()?);
        // SAFETY: `scope` borrows the host while the pointer is set (1), and no other reference exists meanwhile (2).
        Some(use_host(unsafe { guard.1.as_mut() }))
    }
}

#[cfg(test)]
mod tests {
    use ringmaster_engine::ReplyBuf;

    use super::*;
    use crate::interpreter::{HostReply, Tick};

    #[derive(Default)]
    struct CountingHost(usize);

    impl Host for CountingHost {
        fn call(&mut self, args: &[&[u8]], _: &mut ReplyBuf) -> HostReply {
            self.0 += args.len();
            HostReply::Replied
        }

        fn permits(&mut self, _: &[&[u8]]) -> Option<bool> {
            None
        }

        fn log(&mut self, _: u8, _: &str) {}

        fn tick(&mut self, _: usize) -> Tick {
            Tick::Continue
        }
    }

    #[test]
    fn a_host_is_available_only_during_its_run_and_to_one_caller_at_a_time() {
        let current = CurrentHost::default();
        let mut host = CountingHost::default();
        assert!(current.with_host(|_| ()).is_none());
        current.scope(&mut host, || {
            let mut reply = ReplyBuf::default();
            assert!(current.with_host(|host| host.call(&[b"a", b"b"], &mut reply)).is_some());
            assert!(current.with_host(|_| current.with_host(|_| ())).is_some_and(|inner| inner.is_none()));
            assert!(current.with_host(|host| host.call(&[b"c"], &mut reply)).is_some());
        });
        assert!(current.with_host(|_| ()).is_none());
        assert_eq!(host.0, 3);
    }
}
