//! What a person sees on the command line: each command, its output and its exit status. The transcripts are in `snapshots/`, so a
//! changed message shows in the diff. `INSTA_UPDATE=always make test ONLY=transcripts::` rewrites them.

mod access;
mod applying;
mod backup;
mod cluster;
mod documents;
mod empty_answers;
mod images;
mod kinds;
mod kubernetes;
mod login;
mod maintenance;
mod masks;
mod names;
mod nodes;
mod options;
mod sign_on;
mod teams;
mod transcript;
mod usage;
