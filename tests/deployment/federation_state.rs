//! The federation keeps its state and its credentials away from users' keys and lesser permissions.
