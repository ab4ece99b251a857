//! What the schema says in the place of values that are read from text, and of the rules in `raft/`, which cannot derive it.
//!
//! The patterns only catch common mistakes. The parser has the last word.

#![allow(dead_code, reason = "they are only described, never created")]

use utoipa::ToSchema;

#[derive(ToSchema)]
#[schema(title = "name", pattern = r"^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$")]
pub(crate) struct Name(String);

#[derive(ToSchema)]
#[schema(title = "pattern")]
pub(crate) struct Glob(String);

#[derive(ToSchema)]
#[schema(pattern = r"^[^*?]+/\*\*$")]
pub(crate) struct Prefix(String);

#[derive(ToSchema)]
#[schema(pattern = "^(anonymous|(user|robot|group|serviceaccount):.+)$")]
pub(crate) struct Subject(String);

#[derive(ToSchema)]
#[schema(title = "duration", pattern = r"^ *([0-9]+(\.[0-9]+)? *[a-zA-Z]+ *)+$")]
pub(crate) struct DurationText(String);

#[derive(ToSchema)]
#[schema(title = "digest", pattern = "^(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$")]
pub(crate) struct DigestText(String);

#[derive(ToSchema)]
#[schema(title = "size", pattern = r"^ *[0-9]+(\.[0-9]+)? *[a-zA-Z]* *$")]
pub(crate) struct SizeText(String);

#[derive(ToSchema)]
pub(crate) struct ImmutableTags {
    /// The name of the rule, which refusals mention.
    name: String,
    /// The repositories that the rule covers.
    repositories: Glob,
    /// The tags that it protects.
    tags: Glob,
}

#[derive(ToSchema)]
pub(crate) struct MissingContentRule {
    /// The repositories that the rule covers.
    repositories: Glob,
    /// What may be missing: nothing (`reject`), the images of an index (`children`), or anything (`all`).
    mode: MissingContent,
}

#[derive(ToSchema)]
#[schema(rename_all = "lowercase")]
enum MissingContent {
    Reject,
    Children,
    All,
}

#[derive(ToSchema)]
pub(crate) struct ReplicasRule {
    /// The repositories that the rule covers.
    repositories: Glob,
    /// The number of nodes that store each of their blobs, 1 to 7.
    #[schema(minimum = 1, maximum = 7)]
    replicas: usize,
}
