//! Tests of reading, comparing and installing settings.
