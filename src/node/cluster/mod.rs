//! The cluster as a whole: its creation and recovery, the zones of its nodes, and when a node may leave it.

pub(crate) mod founding;
pub(crate) mod leaving;
pub(crate) mod recovery;
pub(crate) mod settings;
pub(crate) mod spreading;
pub(crate) mod surplus;
pub(crate) mod zones;
