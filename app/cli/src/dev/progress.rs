//! Prints progress on the terminal.

use std::time::Instant;

use crate::args::print_out;

/// Prints one line, with the seconds since the start.
pub fn print_progress(began: Instant, source: &str, what: &str) {
    print_out(&format!(
        "{:>6.2}s  {source:<9}  {what}\n",
        began.elapsed().as_secs_f64()
    ));
}
