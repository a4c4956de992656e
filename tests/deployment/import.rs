//! `import` never destroys data or widens permissions.
