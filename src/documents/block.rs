//! The documents `block/NAME`: images that may be neither pulled nor run.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Algorithm, Digest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::former_tag::FormerTag;
use super::image_reference::{ImageReference, lone_digest, misread_digest};
use super::protection::{Protection, by_field};
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::name::looks_like_host;
use crate::values::syntax::or_empty;
use crate::values::text::bare;

/// The most digests in a block.
pub(crate) const DIGESTS_MAX: usize = 1000;

/// How long the former tags of a block may be together. With its digests, they fit into a document.
const FORMER_TAGS_BYTES: usize = 100 << 10;

/// The longest reason, in characters. Clients get it with each refusal.
const REASON_MAX: usize = 200;

/// How many characters of the image are part of the name of its block.
const NAME_CHARS: usize = 40;

/// An image that may be neither pulled nor run.
#[derive(Debug, Clone, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Block {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// The name of the block. `flotilla block` derives it from the image.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    pub(crate) name: String,
    /// The image: as in a pod, a repository of this registry with a tag or digest, or a digest alone.
    pub(crate) image: String,
    /// Why it is blocked, in one line. Clients get this text with each refusal.
    pub(crate) reason: String,
    /// The manifests that are blocked, in every repository. If the list is empty, `image` must include its registry,
    /// and its tag is blocked whatever it points at.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::DigestText>))]
    pub(crate) digests: Vec<Digest>,
    /// Whether the tag is blocked whatever it points at, because the upstream did not report its current digest.
    #[serde(default)]
    unresolved: Option<bool>,
    /// Tags that pointed at the image before a restore, as `REPOSITORY:TAG`. `flotilla import` adds them, because a
    /// backup has no history of tags.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    former_tags: Option<BTreeSet<FormerTag>>,
}

impl Block {
    /// The fields that protect something.
    pub(super) fn protection() -> Protection {
        by_field! { name: false, image: false, reason: false, digests: true, unresolved: false, former_tags: false }
    }

    /// The block of an image. If it `is_unresolved`, it stops its tag whatever that names.
    pub(crate) fn new(image: &str, reason: &str, digests: &BTreeSet<Digest>, is_unresolved: bool) -> Self {
        Self {
            _kind: IgnoredAny,
            name: Self::name_for(image),
            image: image.to_owned(),
            reason: reason.to_owned(),
            digests: digests.iter().copied().collect(),
            unresolved: is_unresolved.then_some(true),
            former_tags: None,
        }
    }

    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let mut block: Self = yaml(text)?;
        let image = bare(&block.image);
        // In stored blocks, `sha256:…` was read as a repository and a tag, so only the digests in the list count.
        let named = match lone_digest(image) {
            Some(_) if misread_digest(image).is_some() => Ok(None),
            Some(digest) => Err(format!("write {digest}, and list it in digests")),
            None => one_image(image).map(|image| image.digest),
        };
        let named = named.map_err(|reason| InvalidDocument(format!("image: {reason}")))?;
        block.reason = reason(&block.reason).map_err(|reason| InvalidDocument(format!("reason: {reason}")))?;
        let digests: BTreeSet<_> = block.digests.iter().copied().chain(named).collect();
        block.digests = digests.into_iter().collect();
        if block.digests.len() > DIGESTS_MAX {
            return Err(InvalidDocument(format!("digests: has more than {DIGESTS_MAX} entries; split the block")));
        }
        if block.digests.is_empty() && !has_registry(&block.image) {
            return Err(InvalidDocument(
                "digests: is empty, so nothing would be blocked; `flotilla block` finds them".into(),
            ));
        }
        Ok(block)
    }

    /// Whether it stops everything that another block stops.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let has = |tag: &FormerTag| self.former_tags.as_ref().is_some_and(|tags| tags.contains(tag));
        self.image == other.image && self.stops_all_of(other) && other.former_tags.iter().flatten().all(has)
    }

    /// Whether it stops all manifests and tags that another version of it stops, apart from the former tags.
    pub(crate) fn stops_all_of(&self, other: &Self) -> bool {
        (self.stops_any_digest() || !other.stops_any_digest())
            && other.digests.iter().all(|digest| self.digests.contains(digest))
    }

    /// Returns this block without its former tags.
    pub(crate) fn without_former_tags(self) -> Self {
        Self { former_tags: None, ..self }
    }

    /// Whether it stops its tag whatever that names.
    pub(crate) fn stops_any_digest(&self) -> bool {
        self.digests.is_empty() || self.unresolved == Some(true)
    }

    /// The tags that named its image before a restore.
    pub(crate) fn former_tags(&self) -> impl Iterator<Item = &FormerTag> {
        self.former_tags.iter().flatten()
    }

    /// Why it probably does not block what it names.
    pub(super) fn flaw(&self) -> Option<String> {
        let meant = misread_digest(bare(&self.image))?;
        let is_listed = lone_digest(meant).is_some_and(|digest| self.digests.contains(&digest));
        (!is_listed).then(|| {
            format!(
                "image: {meant} is not blocked, because it is not in digests: run `flotilla block` with the whole digest, \
                 and delete this document"
            )
        })
    }

    /// Whether it can be widened to stop everything that another block does. A block without digests stops its tag whatever
    /// that points at, and would no longer do so with a digest.
    pub(super) fn can_take(&self, other: &Self) -> bool {
        let digests: BTreeSet<_> = self.digests.iter().chain(&other.digests).collect();
        self.image == other.image
            && self.stops_any_digest() == other.stops_any_digest()
            && self.digests.is_empty() == other.digests.is_empty()
            && digests.len() <= DIGESTS_MAX
    }

    /// Adds the digests and former tags of another block. Returns whether any was new.
    pub(super) fn widen(&mut self, other: &Self) -> bool {
        let before = (self.digests.len(), self.former_tags().count());
        self.digests = Vec::from_iter(self.digests.iter().chain(&other.digests).copied().collect::<BTreeSet<_>>());
        self.add_former_tags(other.former_tags().cloned());
        before != (self.digests.len(), self.former_tags().count())
    }

    /// Like [`Self::widen`]. If either block stops every image of its tag, so does the result. Returns whether it has changed.
    pub(super) fn unite(&mut self, other: &Self) -> bool {
        let stopped_any = self.stops_any_digest();
        let stops_any = stopped_any || (self.image == other.image && other.stops_any_digest());
        let is_wider = self.widen(other);
        if stops_any && !self.digests.is_empty() {
            self.unresolved = Some(true);
        }
        is_wider || stops_any != stopped_any
    }

    /// Adds as many former tags as fit. Returns the others.
    pub(crate) fn add_former_tags(&mut self, tags: impl IntoIterator<Item = FormerTag>) -> Vec<FormerTag> {
        let line_bytes = |tag: &FormerTag| tag.to_string().len() + "- \"\"\n".len();
        let mut bytes = self.former_tags().map(line_bytes).sum::<usize>();
        let mut left = Vec::new();
        for tag in tags {
            let all = self.former_tags.get_or_insert_default();
            if all.contains(&tag) {
                continue;
            }
            if bytes + line_bytes(&tag) > FORMER_TAGS_BYTES {
                left.push(tag);
                continue;
            }
            bytes += line_bytes(&tag);
            all.insert(tag);
        }
        left
    }

    /// The document. Sites compare its digest, so its form must not change.
    pub(crate) fn text(&self) -> String {
        let Self { name, image, reason, digests, .. } = self;
        let list = if digests.is_empty() { " []" } else { "" };
        let mut text =
            format!("kind: block\nname: {name}\nimage: {}\nreason: {}\ndigests:{list}\n", json!(image), json!(reason));
        text.extend(digests.iter().map(|digest| format!("- {digest}\n")));
        if self.former_tags().next().is_some() {
            text.push_str("former_tags:\n");
        }
        text.extend(self.former_tags().map(|name| format!("- {}\n", json!(name))));
        if self.unresolved == Some(true) {
            text.push_str("unresolved: true\n");
        }
        text
    }

    /// The name of the block of an image: its last part for people, and a hash that tells it from similar ones.
    pub(crate) fn name_for(image: &str) -> String {
        let last: String = image.rsplit('/').next().unwrap_or(image).to_lowercase().chars().take(NAME_CHARS).collect();
        let words: Vec<_> =
            last.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
        format!("{}-{:.8}", words.join("-"), Digest::of(Algorithm::Sha256, image.as_bytes()).hex())
    }
}

/// The warning about former tags that do not fit into a block, if there are any.
pub(crate) fn no_room_warning(left_out: &[FormerTag]) -> Option<String> {
    let first = left_out.first()?;
    Some(format!(
        "pods may use tags that have named its image without a digest: the block has no room for {} of them, from {first} on; \
         block them as NAME:TAG@DIGEST",
        left_out.len()
    ))
}

/// What an operator asks to block.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BlockTarget {
    Image(ImageReference),
    /// A manifest, wherever it is. Advisories list them like this.
    Digest(Digest),
}

impl BlockTarget {
    /// Reads an image or a digest.
    ///
    /// # Errors
    /// As [`one_image`], or a digest is incomplete or in the place of a repository.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = bare(text);
        match lone_digest(text) {
            Some(digest) => Ok(Self::Digest(digest)),
            None if misread_digest(text).is_some() => {
                Err("write the whole digest (sha256 or sha512), alone or as REPOSITORY@DIGEST".to_owned())
            }
            None => one_image(text).map(Self::Image),
        }
    }
}

/// Reads the name of exactly one image.
///
/// # Errors
/// It is invalid, is a pattern, or has neither a tag nor a digest.
pub(crate) fn one_image(text: &str) -> Result<ImageReference, String> {
    let text = bare(text);
    if text.contains(['*', '?', '{']) {
        return Err("patterns cannot be blocked: name one image, or deny the pattern in a policy".to_owned());
    }
    let image = ImageReference::parse(text).map_err(|invalid| invalid.to_string())?;
    match text.rsplit('/').next().is_some_and(|last| last.contains(':')) {
        true => Ok(image),
        false if text.len() >= 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            Err("this looks like the id of an image: name its tag, or the digest that `docker images --digests` shows"
                .to_owned())
        }
        false => Err("add a tag or a digest; to stop a whole repository, deny it in a policy".to_owned()),
    }
}

/// Whether the name of an image begins with its registry.
pub(crate) fn has_registry(image: &str) -> bool {
    image.split_once('/').is_some_and(|(first, _)| looks_like_host(first))
}

/// Reads the reason for a block.
pub(crate) fn reason(text: &str) -> Result<String, String> {
    let text = text.trim();
    match (1..=REASON_MAX).contains(&text.chars().count()) && !text.contains(char::is_control) {
        true => Ok(text.to_owned()),
        false => Err(format!("must be a single line of 1 to {REASON_MAX} characters")),
    }
}

/// All blocks.
#[derive(Debug, Default)]
pub(crate) struct Blocks {
    pub(crate) all: Vec<Arc<Block>>,
    by_digest: HashMap<Digest, Arc<Block>>,
    /// The blocks that name a tag with its registry, by the repository in that name.
    by_repository: HashMap<String, Vec<(ImageReference, Arc<Block>)>>,
    /// The blocks that name a tag without a registry, also among their former tags, by `REPOSITORY:TAG`.
    by_short_name: HashMap<String, Arc<Block>>,
}

impl Blocks {
    pub(crate) fn new(all: Vec<Arc<Block>>) -> Self {
        let digests = all.iter().flat_map(|block| block.digests.iter().map(|digest| (*digest, block.clone())));
        let mut by_repository = HashMap::<_, Vec<_>>::new();
        for block in all.iter().filter(|block| has_registry(&block.image)) {
            if let Ok(image @ ImageReference { tag: Some(_), .. }) = one_image(&block.image) {
                by_repository.entry(image.repository.to_string()).or_default().push((image, block.clone()));
            }
        }
        let short = all.iter().filter(|block| !has_registry(&block.image));
        let short = short.filter_map(|block| Some((bare(&block.image).split('@').next()?.to_owned(), block.clone())));
        let former = all.iter().flat_map(|block| block.former_tags().map(|tag| (tag.to_string(), block.clone())));
        Self { by_digest: digests.collect(), by_repository, by_short_name: former.chain(short).collect(), all }
    }

    pub(crate) fn of_digest(&self, digest: &Digest) -> Option<&Arc<Block>> {
        self.by_digest.get(digest)
    }

    /// The block of a tag of `REGISTRY/REPOSITORY`, where `*` stands for any registry. Once the tag `is_resolved` to a digest,
    /// that decides: the tag may have moved to a fix.
    pub(crate) fn of_name(&self, name: &str, tag: &Tag, is_resolved: bool) -> Option<&Arc<Block>> {
        let (registry, repository) = name.split_once('/')?;
        let is_named =
            |image: &ImageReference| image.tag.as_ref() == Some(tag) && (registry == "*" || image.registry == registry);
        let mut named = self.by_repository.get(repository)?.iter().filter(|(image, _)| is_named(image));
        named.find(|(_, block)| !is_resolved || block.stops_any_digest()).map(|(_, block)| block)
    }

    /// The block that names a tag of this registry without a host.
    pub(crate) fn of_short_name(&self, repository: &RepositoryName, tag: &Tag) -> Option<&Arc<Block>> {
        self.by_short_name.get(&format!("{repository}:{tag}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::parse_all;

    fn write(image: &str, reason: &str, digests: &BTreeSet<Digest>) -> String {
        Block::new(image, reason, digests, false).text()
    }

    #[test]
    fn a_written_block_is_a_valid_document_whatever_its_image_is_called() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        for image in ["docker.io/aquasec/trivy:0.69.4", "a:_", &format!("[::1]:5000/a__b@{digest}")] {
            let text = write(image, "says \"no\": #1", &[digest].into());
            assert_eq!(parse_all(&text).unwrap()[0].name.name(), Block::name_for(image));
            let block = Block::parse(&text).unwrap();
            assert_eq!((&*block.image, &*block.reason, block.digests), (image, "says \"no\": #1", vec![digest]));
        }
        assert_ne!(Block::name_for("a/app:v1"), Block::name_for("b/app:v1"));
    }

    #[test]
    fn a_block_names_one_image_and_stops_something() {
        for (image, reason, said) in [
            ("docker.io/a/*:1", "x", "deny the pattern in a policy"),
            ("reg.example:5000/a", "x", "add a tag or a digest"),
            ("team/app:v1", "x", "nothing would be blocked"),
            ("docker.io/a/b:1", " ", "reason: must be a single line"),
        ] {
            let refusal = Block::parse(&write(image, reason, &BTreeSet::new())).unwrap_err().to_string();
            assert!(refusal.contains(said), "{refusal}");
        }
    }

    #[test]
    fn a_digest_is_never_taken_for_a_repository() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        let long = Digest::of(Algorithm::Sha512, b"");
        for text in
            [format!(" {digest} "), format!("@{digest}"), digest.hex().to_string(), digest.to_string().to_uppercase()]
        {
            assert_eq!(BlockTarget::parse(&text), Ok(BlockTarget::Digest(digest)), "{text}");
        }
        assert_eq!(BlockTarget::parse(&long.to_string()), Ok(BlockTarget::Digest(long)));
        for text in [format!("{:.19}", digest.to_string()), format!("team/app/{digest}")] {
            assert!(BlockTarget::parse(&text).is_err_and(|reason| reason.contains("whole digest")), "{text}");
        }
        for mistyped in [format!("sha256:{}.", "a".repeat(64)), format!("sha256:O{}", "a".repeat(63))] {
            assert!(BlockTarget::parse(&mistyped).is_err(), "{mistyped}");
        }
        assert!(matches!(BlockTarget::parse("sha256:v1"), Ok(BlockTarget::Image(_))));

        for one in [digest, long] {
            parse_all(&write(&one.to_string(), "x", &[one].into())).unwrap();
        }
        for (image, digests, said, is_readable) in [
            (format!("docker.io/library/{digest}"), vec![], "is not blocked", true),
            (digest.to_string(), vec![long], "is not blocked", true),
            (digest.to_string(), vec![], "nothing would be blocked", false),
            (format!("@{digest}"), vec![digest], "write sha256:", false),
            (digest.hex().to_string(), vec![digest], "write sha256:", false),
        ] {
            let text = write(&image, "x", &digests.into_iter().collect());
            let refusal = parse_all(&text).unwrap_err().to_string();
            assert!(refusal.contains(said), "{image}: {refusal}");
            assert_eq!(Block::parse(&text).is_ok(), is_readable, "{image}");
        }
    }

    #[test]
    fn a_blocked_tag_is_denied_by_name_only_while_its_digest_is_unknown() {
        let text = write("docker.io/library/a:1", "x", &[Digest::of(Algorithm::Sha256, b"")].into());
        let blocks = Blocks::new(vec![Arc::new(Block::parse(&text).unwrap())]);
        let is_denied = |tag: &str, is_resolved| {
            blocks.of_name("docker.io/library/a", &tag.parse().unwrap(), is_resolved).is_some()
        };
        assert!(is_denied("1", false) && !is_denied("1", true) && !is_denied("2", false));
    }

    #[test]
    fn an_unresolved_block_stops_its_tag_although_it_has_digests() {
        let of = |content: &[u8], is_unresolved| {
            Block::new("docker.io/library/a:1", "x", &[Digest::of(Algorithm::Sha256, content)].into(), is_unresolved)
        };
        let mut block = of(b"", true);
        assert!(block.widen(&of(b"more", false)));
        let widened = Block::parse(&block.text()).unwrap();
        assert!(
            Blocks::new(vec![widened.into()]).of_name("docker.io/library/a", &"1".parse().unwrap(), true).is_some()
        );
    }

    #[test]
    fn the_largest_block_is_a_valid_document() {
        let digests = (0..DIGESTS_MAX).map(|number| Digest::of(Algorithm::Sha512, &number.to_be_bytes())).collect();
        let mut block = Block::new("a:1", "x", &digests, false);
        let tag = |number| format!("team/app:build-{number}").try_into().unwrap();
        let left = block.add_former_tags((0..5000).map(tag));
        parse_all(&block.text()).unwrap();
        let read = Block::parse(&block.text()).unwrap();
        assert!(!left.is_empty() && left.len() < 1000);
        assert_eq!(read.former_tags().count(), 5000 - left.len());
        let refusal = Block::parse(&(write("a:1", "x", &digests) + "former_tags: [reg.example:5000/a:1]")).unwrap_err();
        assert!(refusal.to_string().contains("without a registry"), "{refusal}");
    }

    #[test]
    fn a_block_without_digests_is_found_beside_another_one_of_the_same_tag() {
        let block = |name: &str, digests| Block {
            name: name.into(),
            ..Block::new("reg.example/hub/a:1", "x", &digests, false)
        };
        let unknown = block("unknown", [].into());
        let known = block("known", [Digest::of(Algorithm::Sha256, b"")].into());
        let blocks = Blocks::new(vec![unknown.into(), known.into()]);
        let found = |name| blocks.of_name(name, &"1".parse().unwrap(), true).map(|block| block.name.as_str());
        assert_eq!(["reg.example/hub/a", "*/hub/a"].map(found), [Some("unknown"); 2]);
        assert_eq!(["other.example/hub/a", "*/a"].map(found), [None; 2]);
    }
}
