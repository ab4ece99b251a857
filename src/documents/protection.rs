//! Which fields of a document protect images, disks or clusters, or give somebody access.

/// The fields of a document whose loss must be confirmed.
pub(super) enum Protection {
    /// Every field.
    All,
    /// No field.
    Nothing,
    /// Whether each field protects. One that is not listed comes from a later release, and may protect anything.
    ByField(Vec<(&'static str, bool)>),
}

impl Protection {
    /// Whether the loss of this field, or of a part of it, must be confirmed.
    pub(super) fn covers(&self, field: &str) -> bool {
        match self {
            Self::All => true,
            Self::Nothing => false,
            Self::ByField(fields) => !fields.contains(&(field, false)),
        }
    }
}

/// Says for each field of `Self`, apart from its kind, whether it protects something. This does not compile if a field is
/// misspelled or left out, so whoever adds one has to decide.
macro_rules! by_field {
    ($($field:ident: $protects:expr),+ $(,)?) => {{
        let _ = |Self { _kind: _, $($field: _),+ }: Self| ();
        Protection::ByField(vec![$((stringify!($field), $protects)),+])
    }};
}
pub(super) use by_field;
