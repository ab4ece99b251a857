//! The images that an image is likely to be compared with, and the form that suggests them.

use actix_web::HttpRequest;
use flotilla_raft::Tag;
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use crate::http::error::HttpError;
use crate::node::Node;
use crate::pages::addresses;
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{ImageWithTags, READ_TIMEOUT};
use crate::values::version::ReleaseOrder;

/// How many tags are suggested.
const SUGGESTED_MAX: usize = 30;

/// How many versions of a tag are searched for its previous image.
const VERSIONS_MAX: usize = 20;

/// The neighbours of an image in its repository.
pub(super) struct NearbyImages {
    /// The tag or the digest of the previous version.
    pub(super) previous: Option<String>,
    /// A tag of each neighbour, the nearest first: by version if the image has one, or else by the time of the push.
    pub(super) tags: Vec<String>,
}

impl NearbyImages {
    /// `reference` is the name by which the client has asked for the `image`.
    pub(super) async fn read(
        node: &Node,
        request: &HttpRequest,
        repository: &Repository,
        reference: &str,
        image: Digest,
    ) -> Result<Self, HttpError> {
        let view = View::of(request)?;
        let repository = repository.clone();
        let tag = reference.parse::<Tag>().ok();
        let found = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
            let tagged = examiner.images_by_tags(&repository)?;
            let former = match &tag {
                Some(tag) => former_image(&repository, tag, image)?,
                None => None,
            };
            Ok(Self::among(&tagged.images, image, tag.as_ref(), former))
        });
        found.await
    }

    /// `images` begins with the one that was tagged last. `former` is what the `tag` pointed at before.
    fn among(images: &[ImageWithTags], image: Digest, tag: Option<&Tag>, former: Option<Digest>) -> Self {
        let order = ReleaseOrder::for_tags(images.iter().map(best_tag));
        let position = images.iter().position(|other| other.digest == image);
        let versioned = position.map(|position| &images[position]).filter(|own| order.rank(best_tag(own)).is_some());
        let mut others = Vec::from_iter(images.iter().enumerate().filter(|(_, other)| other.digest != image));

        let release_before = |tag: &str| order.previous(tag, others.iter().map(|(_, other)| best_tag(other)));
        let by_tag = tag.and_then(|tag| release_before(tag.as_str())).map(str::to_owned);
        let by_image = || match versioned {
            Some(own) => release_before(best_tag(own)),
            None => images.get(position? + 1).map(best_tag),
        };
        let previous = by_tag.or(former.map(|digest| digest.to_string())).or_else(|| by_image().map(str::to_owned));

        others.sort_by_key(|(other_position, other)| match versioned {
            Some(own) => own.place_by_version.abs_diff(other.place_by_version),
            None => position.unwrap_or_default().abs_diff(*other_position),
        });
        let tags = others.iter().take(SUGGESTED_MAX).map(|(_, other)| best_tag(other).to_owned()).collect();
        Self { previous, tags }
    }

    /// The form that compares the image `reference` with another. `typed` is what its field has.
    pub(super) fn form(&self, repository: &Repository, reference: &str, typed: &str) -> Markup {
        html! { form.filters method="get" action=(addresses::of_repository(repository)) {
            input type="hidden" name="image" value=(reference);
            label { "Compare with another tag" input name="with" value=(typed) list="tags" autocapitalize="none" required; }
            datalist #tags { @for tag in &self.tags { option value=(tag) {} } }
            button { "Compare" }
        } }
    }
}

fn best_tag(image: &ImageWithTags) -> &str {
    image.tags.first().map_or("", Tag::as_str)
}

/// The last other image that a tag has pointed at, among those that the repository still has.
fn former_image(repository: &Repository, tag: &Tag, image: Digest) -> Result<Option<Digest>, StorageError> {
    for (_, version) in repository.tag_history(tag, None, VERSIONS_MAX)? {
        if let Some(digest) = version.digest
            && digest != image
            && repository.manifest(&digest)?.is_some()
        {
            return Ok(Some(digest));
        }
    }
    Ok(None)
}
