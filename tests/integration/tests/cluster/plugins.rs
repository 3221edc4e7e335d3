//! Tests plugins of every kind against a strict mock, and against the real rclone.

mod cluster;
mod crashes;
mod csi;
mod logs;
mod managed;
mod mock;
mod networks;
mod rclone;
mod recorded;
mod secrets;
mod volumes;
