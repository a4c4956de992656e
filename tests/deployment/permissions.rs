//! A smaller permission does not lead to a greater one.
