//! Catches expected panics as text with their location, without printing them.

use std::cell::{Cell, RefCell};
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    /// Whether panics of this thread are caught here.
    static IS_CATCHING: Cell<bool> = const { Cell::new(false) };
    /// Location of the last panic.
    static LOCATION: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Runs `run`. The error has the text of its panic and, on a second line, the location.
pub(crate) fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let others = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if IS_CATCHING.get() {
                LOCATION.set(
                    panic
                        .location()
                        .map_or_else(String::new, |at| format!("{}:{}", at.file(), at.line())),
                );
            } else {
                others(panic);
            }
        }));
    });
    IS_CATCHING.set(true);
    let ran = panic::catch_unwind(AssertUnwindSafe(run));
    IS_CATCHING.set(false);
    ran.map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("a panic without text");
        format!("{text}\n    at {}", LOCATION.take())
    })
}
