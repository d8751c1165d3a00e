//! Collects panics. Tokio swallows a task's panic, so a hook records it for the run on the current thread.

use std::cell::RefCell;
use std::sync::Once;

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Installs the hook that records each panic on its own thread, and clears this thread's list.
pub(crate) fn start_recording() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // This fails only on an exiting thread, which has no run to report to.
            let _ = PANICS.try_with(|seen| seen.borrow_mut().push(panic.to_string()));
            previous_hook(panic);
        }));
    });
    PANICS.with(|seen| seen.borrow_mut().clear());
}

/// Returns the panics on this thread since the last call.
pub(crate) fn take() -> Vec<String> {
    PANICS.with(|seen| std::mem::take(&mut *seen.borrow_mut()))
}
