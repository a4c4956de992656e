//! A failure looks like a failure wherever health is reported.
