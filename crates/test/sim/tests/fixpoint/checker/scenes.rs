//! Scripted histories in the checker's world, for the features that its drivers don't combine.
//!
//! A scene describes its cluster in the fixture language, sends its own commands, and adds its own
//! checks to those of the observer. Its tasks take a random time to start and to stop.

mod delivery;
mod races;
mod spread;
