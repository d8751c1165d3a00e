//! Fibers: work that runs on its own stack, so that it can be suspended while its thread does other things.
//!
//! Owns the switch between stacks. In: a closure that owns all its data and calls [`suspend`] periodically, from any
//! call depth. Out: its result, after as many calls of [`Fiber::resume`] as it needs. This module does not depend on
//! scripts. They need it because Lua shares the native stack with the functions that it calls, and cannot be suspended
//! in any other way.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. [`YIELDER`] holds a pointer only while a fiber runs on this thread. It points to that fiber's yielder, which
//!    lives on the fiber's stack.
//! 2. A suspended fiber is never unwound, because that would pass through C frames. When it is dropped, it is resumed
//!    with [`ResumeAction::Abort`] until it finishes.

#![allow(unsafe_code, reason = "a borrow that ends with a fiber, seen from what it calls; see the invariants above")]

use std::cell::Cell;
use std::io;
use std::ptr::NonNull;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

/// As large as a main thread's stack. Lua's C functions nest up to 200 deep, each with an 8 KiB string buffer, and the
/// innermost call needs room too. Only pages that are touched use memory.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    static YIELDER: Cell<Option<NonNull<Yielder<ResumeAction, ()>>>> = const { Cell::new(None) };
}

/// What a fiber must do when it is resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeAction {
    Continue,
    /// The result is no longer needed. The fiber must finish as soon as it can.
    Abort,
}

/// The stack that a fiber runs on. It can be reused.
pub struct Stack(DefaultStack);

impl Stack {
    /// # Errors
    /// The stack cannot be allocated.
    pub fn new() -> io::Result<Self> {
        DefaultStack::new(STACK_BYTES).map(Self)
    }
}

impl std::fmt::Debug for Stack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stack").finish_non_exhaustive()
    }
}

/// Work that can be suspended and resumed.
pub struct Fiber<T: 'static> {
    /// `None` once the work has finished.
    work: Option<Coroutine<ResumeAction, (), T>>,
}

/// The state of a fiber when [`Fiber::resume`] returns.
#[derive(Debug)]
pub enum Progress<T> {
    Suspended,
    /// The work has finished. Its stack can be reused.
    Done(T, Stack),
}

impl<T: 'static> Fiber<T> {
    pub fn new(stack: Stack, work: impl FnOnce() -> T + 'static) -> Self {
        let work = Coroutine::with_stack(stack.0, move |yielder: &Yielder<ResumeAction, ()>, _| {
            YIELDER.set(Some(NonNull::from(yielder)));
            let result = work();
            YIELDER.set(None);
            result
        });
        Self { work: Some(work) }
    }

    /// Runs the work until it suspends or finishes. Returns `None` if it had already finished.
    pub fn resume(&mut self) -> Option<Progress<T>> {
        self.resume_with(ResumeAction::Continue)
    }

    fn resume_with(&mut self, action: ResumeAction) -> Option<Progress<T>> {
        // One fiber may run another, so save the outer fiber's yielder.
        let outer = YIELDER.take();
        let progress = self.work.as_mut()?.resume(action);
        YIELDER.set(outer);
        Some(match progress {
            CoroutineResult::Yield(()) => Progress::Suspended,
            CoroutineResult::Return(result) => Progress::Done(result, Stack(self.work.take()?.into_stack())),
        })
    }
}

impl<T: 'static> Drop for Fiber<T> {
    fn drop(&mut self) {
        // A fiber that has not started can simply be dropped.
        if self.work.as_ref().is_some_and(Coroutine::started) {
            while let Some(Progress::Suspended) = self.resume_with(ResumeAction::Abort) {}
        }
    }
}

impl<T: 'static> std::fmt::Debug for Fiber<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fiber").field("has_ended", &self.work.is_none()).finish()
    }
}

/// Returns whether the caller runs on a fiber, and can therefore be suspended.
#[must_use]
pub fn is_on_fiber() -> bool {
    YIELDER.get().is_some()
}

/// Suspends the current fiber until it is resumed, and returns what it must do then. Returns immediately outside a
/// fiber.
pub fn suspend() -> ResumeAction {
    let Some(yielder) = YIELDER.take() else { return ResumeAction::Continue };
    // SAFETY: the pointer was set, so this code runs on the yielder's own fiber, whose stack holds the yielder (1).
    let action = unsafe { yielder.as_ref() }.suspend(());
    YIELDER.set(Some(yielder));
    action
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    /// Counts to `end`, and suspends after each number from a nested call.
    fn count(counter: &Cell<u32>, end: u32) -> ResumeAction {
        let mut action = ResumeAction::Continue;
        while counter.get() < end && action == ResumeAction::Continue {
            counter.set(counter.get() + 1);
            action = suspend();
        }
        action
    }

    #[test]
    fn two_fibers_of_a_thread_take_turns() {
        let counters = [Rc::new(Cell::new(0)), Rc::new(Cell::new(0))];
        let mut fibers = counters.clone().map(|counter| Fiber::new(Stack::new().unwrap(), move || count(&counter, 3)));
        for turn in 1..=3 {
            for fiber in &mut fibers {
                assert!(matches!(fiber.resume(), Some(Progress::Suspended)));
                assert!(!is_on_fiber());
            }
            assert_eq!(counters.clone().map(|counter| counter.get()), [turn; 2]);
        }
        for fiber in &mut fibers {
            assert!(matches!(fiber.resume(), Some(Progress::Done(ResumeAction::Continue, _))));
            assert!(fiber.resume().is_none());
        }
    }

    #[test]
    fn a_dropped_fiber_finishes_and_releases_its_captures() {
        let counter = Rc::new(Cell::new(0));
        let captured = Rc::clone(&counter);
        let mut fiber = Fiber::new(Stack::new().unwrap(), move || count(&captured, u32::MAX));
        for _ in 0..2 {
            fiber.resume();
        }
        drop(fiber);
        assert_eq!((counter.get(), Rc::strong_count(&counter)), (2, 1));
        let captured = Rc::clone(&counter);
        drop(Fiber::new(Stack::new().unwrap(), move || drop(captured)));
        assert_eq!(Rc::strong_count(&counter), 1, "one that never began is dropped, too");
    }

    #[test]
    fn a_fiber_may_run_another_and_a_stack_can_be_reused() {
        let outer = || {
            let mut inner = Fiber::new(Stack::new().unwrap(), || (suspend(), is_on_fiber()));
            assert!(matches!(inner.resume(), Some(Progress::Suspended)));
            assert!(is_on_fiber());
            suspend();
            matches!(inner.resume(), Some(Progress::Done((ResumeAction::Continue, true), _)))
        };
        let mut stack = Stack::new().unwrap();
        for _ in 0..3 {
            let mut fiber = Fiber::new(stack, outer);
            assert!(matches!(fiber.resume(), Some(Progress::Suspended)));
            let Some(Progress::Done(true, free)) = fiber.resume() else { panic!("it has not ended as it should") };
            stack = free;
        }
    }
}
