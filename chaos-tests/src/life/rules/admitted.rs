//! A pod is admitted if its image has what the policy requires, and only then.

use anyhow::{Result, ensure};

use crate::life::model::Model;
use crate::life::names::{Manifest, Reference, Repository};
use crate::life::world::Review;

pub(in crate::life) fn check(model: &Model, name: Reference, review: &Review) -> Result<()> {
    let repository = name.repository;
    let required = model.documents.required_of(name);
    let is_attached = |image: Manifest, asks_upstream: bool| {
        let mut attachments = required.iter().map(|layout| image.attachment(*layout));
        model.documents.has_signer
            && attachments.any(|one| {
                is_found(model, repository, one) || (asks_upstream && model.upstream.offers((repository, one)))
            })
    };
    let indexes = |image: Manifest| Manifest::all().filter(move |index| index.tree().contains(&image));
    // Before a digest, the tag of an exception surely counts while it names that digest, and never if it has not done so.
    let excepted = name.tag.filter(|tag| model.documents.excepts(*tag));
    let may_be_excepted =
        excepted.is_some_and(|tag| name.manifest.is_none_or(|it| model.named.contains(&(repository, tag, it))));
    let by_tag = model.held.resolve(Reference { manifest: None, ..name });
    let is_excepted = excepted.is_some() && name.manifest.is_none_or(|it| by_tag == Some(it));
    let Some(refusal) = &review.refusal else {
        let may_pass = review.spec.manifest.is_some_and(|image| indexes(image).any(|index| is_attached(index, true)));
        ensure!(
            required.is_empty() || may_pass || may_be_excepted,
            "{name:?} is admitted as {:?} without any of {required:?}",
            review.spec
        );
        return Ok(());
    };
    let image = model.held.resolve(review.spec).or(model.upstream.resolve(review.spec));
    let must_pass = image.is_some_and(|image| {
        let exists = model.held.manifests.contains(&(repository, image)) || model.upstream.serves((repository, image));
        let covers = |index: &Manifest| *index != image && model.held.tree((repository, *index)).contains(&image);
        exists && (is_attached(image, true) || indexes(image).filter(covers).any(|index| is_attached(index, false)))
    });
    ensure!(
        model.may_be_blocked(name) || !(required.is_empty() || must_pass || is_excepted),
        "{name:?} is denied: {refusal}"
    );
    Ok(())
}

/// Whether an attachment is stored where nodes look for it.
fn is_found(model: &Model, repository: Repository, attachment: Manifest) -> bool {
    [repository, Repository::Signatures].into_iter().any(|repository| {
        model.held.has_whole((repository, attachment))
            && attachment.own_tag().is_none_or(|tag| model.held.tag(repository, tag).is_some())
    })
}
