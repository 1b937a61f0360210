//! The main job of Cairn, on the real binary.
