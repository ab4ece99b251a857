//! The gate in small repositories of its own, and the rules that this repository must keep.

mod behaviour;
mod project;
