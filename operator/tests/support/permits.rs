//! Limits how many playgrounds run concurrently.

use std::sync::{Condvar, Mutex, PoisonError};

const PLAYGROUNDS_MAX: usize = 3;

static TAKEN: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();
/// Held while a test waits for its permits, so that later tests cannot overtake one that needs all of them.
static QUEUE: Mutex<()> = Mutex::new(());

pub struct Permits(usize);

impl Permits {
    pub fn shared() -> Self {
        Self::of(1)
    }

    /// For a test that needs the CPU to itself.
    pub fn exclusive() -> Self {
        Self::of(PLAYGROUNDS_MAX)
    }

    fn of(count: usize) -> Self {
        let _turn = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
        *RELEASED.wait_while(TAKEN.lock().unwrap(), |taken| *taken + count > PLAYGROUNDS_MAX).unwrap() += count;
        Self(count)
    }
}

impl Drop for Permits {
    fn drop(&mut self) {
        *TAKEN.lock().unwrap() -= self.0;
        RELEASED.notify_all();
    }
}
