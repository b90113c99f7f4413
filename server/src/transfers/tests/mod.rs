//! Tests of the table and the scheduler together, without a server.
