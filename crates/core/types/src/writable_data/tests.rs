//! Tests the rules for sharing writable data.
