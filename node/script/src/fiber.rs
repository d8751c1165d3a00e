//! Work that can be left half-way: it has a stack of its own, which stays as it is while its thread does other things.
//!
//! Owns the switch between stacks. In: a closure that owns all that it needs, and calls [`rest`] now and then from however deep. Out: its
//! result, after as many calls of [`Fiber::go_on`] as it takes. Nothing here knows of scripts; they are what cannot be left otherwise, since
//! Lua's own stack and that of the functions it calls are one.
//!
//! This is one of the modules with `unsafe` code. Its invariants:
//! 1. [`PLACE`] holds a pointer only while a fiber runs on this thread, and then to that fiber's way back, which lives on its stack for as long.
//! 2. A fiber is never given up half-way: unwinding would pass through frames of C. Dropped, it is told to end, and runs until it has.

#![allow(unsafe_code, reason = "a borrow that ends with a fiber, seen from what it calls; the invariants stand above")]

use std::cell::Cell;
use std::io;
use std::ptr::NonNull;

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

/// As much as a main thread has: Lua's own functions nest up to 200 deep, each with 8 KiB for a string that it makes, and what they call last
/// needs its share. Only what is touched takes memory.
const STACK_BYTES: usize = 8 << 20;

thread_local! {
    static PLACE: Cell<Option<NonNull<Yielder<AfterRest, ()>>>> = const { Cell::new(None) };
}

/// How work goes on after a rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterRest {
    GoOn,
    /// Nobody waits for its result: it is to end as soon as it can.
    End,
}

/// Where a fiber runs. It can be used again.
pub struct Stack(DefaultStack);

impl Stack {
    /// # Errors
    /// There is no memory for it.
    pub fn new() -> io::Result<Self> {
        DefaultStack::new(STACK_BYTES).map(Self)
    }
}

impl std::fmt::Debug for Stack {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stack").finish_non_exhaustive()
    }
}

/// Work that was begun and may be half-way.
pub struct Fiber<T: 'static> {
    /// None once it has ended.
    work: Option<Coroutine<AfterRest, (), T>>,
}

/// How far work has come.
#[derive(Debug)]
pub enum Progress<T> {
    /// It rests.
    HalfWay,
    /// It has ended. The stack can be used for other work.
    Done(T, Stack),
}

impl<T: 'static> Fiber<T> {
    pub fn new(stack: Stack, work: impl FnOnce() -> T + 'static) -> Self {
        let work = Coroutine::with_stack(stack.0, move |way_back: &Yielder<AfterRest, ()>, _| {
            PLACE.set(Some(NonNull::from(way_back)));
            let result = work();
            PLACE.set(None);
            result
        });
        Self { work: Some(work) }
    }

    /// Runs the work until it rests or ends. None if it has ended before.
    pub fn go_on(&mut self) -> Option<Progress<T>> {
        self.resume(AfterRest::GoOn)
    }

    fn resume(&mut self, next: AfterRest) -> Option<Progress<T>> {
        // One fiber may run another: its own place is kept for it.
        let outer = PLACE.take();
        let progress = self.work.as_mut()?.resume(next);
        PLACE.set(outer);
        Some(match progress {
            CoroutineResult::Yield(()) => Progress::HalfWay,
            CoroutineResult::Return(result) => Progress::Done(result, Stack(self.work.take()?.into_stack())),
        })
    }
}

impl<T: 'static> Drop for Fiber<T> {
    fn drop(&mut self) {
        // What has not begun is only dropped.
        if self.work.as_ref().is_some_and(Coroutine::started) {
            while let Some(Progress::HalfWay) = self.resume(AfterRest::End) {}
        }
    }
}

impl<T: 'static> std::fmt::Debug for Fiber<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fiber").field("has_ended", &self.work.is_none()).finish()
    }
}

/// Whether the caller runs on a fiber, and so can be left half-way.
#[must_use]
pub fn is_on_fiber() -> bool {
    PLACE.get().is_some()
}

/// Leaves the present fiber until its thread goes on with it, and says how it is to go on then. Elsewhere it returns at once.
pub fn rest() -> AfterRest {
    let Some(way_back) = PLACE.take() else { return AfterRest::GoOn };
    // SAFETY: the pointer was there, so this runs on the fiber that it leads back from, whose stack holds what it points to (1).
    let next = unsafe { way_back.as_ref() }.suspend(());
    PLACE.set(Some(way_back));
    next
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    /// Counts to `end`, resting after each number, from some depth.
    fn count(seen: &Cell<u32>, end: u32) -> AfterRest {
        let mut next = AfterRest::GoOn;
        while seen.get() < end && next == AfterRest::GoOn {
            seen.set(seen.get() + 1);
            next = rest();
        }
        next
    }

    #[test]
    fn two_fibers_of_a_thread_take_turns() {
        let counters = [Rc::new(Cell::new(0)), Rc::new(Cell::new(0))];
        let mut fibers = counters.clone().map(|seen| Fiber::new(Stack::new().unwrap(), move || count(&seen, 3)));
        for turn in 1..=3 {
            for fiber in &mut fibers {
                assert!(matches!(fiber.go_on(), Some(Progress::HalfWay)));
                assert!(!is_on_fiber());
            }
            assert_eq!(counters.clone().map(|seen| seen.get()), [turn; 2]);
        }
        for fiber in &mut fibers {
            assert!(matches!(fiber.go_on(), Some(Progress::Done(AfterRest::GoOn, _))));
            assert!(fiber.go_on().is_none());
        }
    }

    #[test]
    fn a_dropped_fiber_ends_by_itself_and_lets_go_of_what_it_held() {
        let seen = Rc::new(Cell::new(0));
        let held = Rc::clone(&seen);
        let mut fiber = Fiber::new(Stack::new().unwrap(), move || count(&held, u32::MAX));
        for _ in 0..2 {
            fiber.go_on();
        }
        drop(fiber);
        assert_eq!((seen.get(), Rc::strong_count(&seen)), (2, 1));
        let held = Rc::clone(&seen);
        drop(Fiber::new(Stack::new().unwrap(), move || drop(held)));
        assert_eq!(Rc::strong_count(&seen), 1, "one that never began is dropped, too");
    }

    #[test]
    fn a_fiber_may_run_another_and_a_stack_is_used_again() {
        let outer = || {
            let mut inner = Fiber::new(Stack::new().unwrap(), || (rest(), is_on_fiber()));
            assert!(matches!(inner.go_on(), Some(Progress::HalfWay)));
            assert!(is_on_fiber());
            rest();
            matches!(inner.go_on(), Some(Progress::Done((AfterRest::GoOn, true), _)))
        };
        let mut stack = Stack::new().unwrap();
        for _ in 0..3 {
            let mut fiber = Fiber::new(stack, outer);
            assert!(matches!(fiber.go_on(), Some(Progress::HalfWay)));
            let Some(Progress::Done(true, free)) = fiber.go_on() else { panic!("it has not ended as it should") };
            stack = free;
        }
    }
}
