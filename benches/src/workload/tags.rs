//! The tag list of a repository with many tags.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use anyhow::{Result, bail};
use async_trait::async_trait;
use registry_client::RequestError;

use super::{
    Case, Plan, Unit,
    fixture::{self, Fixture, no_errors},
};
use crate::{
    measure::{Tally, drive},
    registry::Registry,
};

const PREPARING_CLIENTS: usize = 16;
const WALK_PAGE: u64 = 1000;
const PAGE: u64 = 100;
const PAGE_REQUESTS: u64 = 200;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListedPages {
    Walk,
    First,
    Last,
}

struct TagListing {
    plan: Arc<Plan>,
    part: ListedPages,
    fixture: Arc<Fixture>,
}

/// All pages of 1,000 tags; the first page of 100; the last page of 100. One client.
pub(crate) fn list(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let fixture = Fixture::small(plan, "tags", 1);
    let case = |part| Box::new(TagListing { plan: plan.clone(), part, fixture: fixture.clone() }) as Box<dyn Case>;
    [ListedPages::First, ListedPages::Last, ListedPages::Walk].map(case).into()
}

#[async_trait]
impl Case for TagListing {
    fn name(&self) -> String {
        match self.part {
            ListedPages::Walk => format!("tags/all-pages-of-{WALK_PAGE}"),
            ListedPages::First => format!("tags/first-page-of-{PAGE}"),
            ListedPages::Last => format!("tags/last-page-of-{PAGE}"),
        }
    }

    fn unit(&self) -> Unit {
        Unit::Operation
    }

    fn repositories(&self) -> Vec<String> {
        vec![self.fixture.repository.clone()]
    }

    async fn prepare(&self, registry: &Arc<Registry>) -> Result<()> {
        if !self.fixture.prepare(&self.plan, registry).await? {
            return Ok(());
        }
        let fixture = self.fixture.clone();
        let target = registry.clone();
        let tally = drive(registry, self.plan.unlimited(PREPARING_CLIENTS, self.plan.args.tags), move |_, index| {
            let fixture = fixture.clone();
            let session = target.session();
            async move {
                session.put_manifest(&fixture.repository, &fixture::tag(index), &fixture.images[0]).await?;
                Ok(0)
            }
        })
        .await?;
        no_errors(&tally, "tagging")
    }

    async fn round(&self, registry: &Arc<Registry>, _round: u32) -> Result<Tally> {
        let fixture = self.fixture.clone();
        let target = registry.clone();
        let part = self.part;
        let tags = self.plan.args.tags;
        let count = if part == ListedPages::Walk { 5 } else { PAGE_REQUESTS };
        let seen: Arc<Oddities> = Arc::default();
        let oddities = seen.clone();
        let mut tally = drive(registry, self.plan.load(1, count), move |_, _| {
            let fixture = fixture.clone();
            let session = target.session();
            let seen = oddities.clone();
            async move {
                let repository = &fixture.repository;
                let (start, page) = match part {
                    ListedPages::Walk => (0, WALK_PAGE),
                    ListedPages::First => (0, PAGE),
                    ListedPages::Last => (tags - PAGE, PAGE),
                };
                let last = (start > 0).then(|| fixture::tag(start - 1));
                let mut answer = session.first_tags(repository, page, last.as_deref()).await?;
                let mut received = std::mem::take(&mut answer.tags);
                if received.len() as u64 > page {
                    seen.unpaged.store(true, Ordering::Relaxed);
                }
                if part == ListedPages::Walk {
                    while let Some(next) = answer.next {
                        answer = session.tags_at(repository, &next).await?;
                        received.append(&mut answer.tags);
                        if received.len() as u64 > tags {
                            bail!("more tags than were made");
                        }
                    }
                }
                check(received, start, if part == ListedPages::Walk { tags } else { page }, tags, &seen)?;
                Ok(0)
            }
        })
        .await?;
        tally.notes.extend(seen.notes());
        Ok(tally)
    }
}

/// Departures from the specification that are worth a note and do not make the figures worthless.
#[derive(Debug, Default)]
struct Oddities {
    unpaged: AtomicBool,
    unordered: AtomicBool,
}

impl Oddities {
    fn notes(&self) -> impl Iterator<Item = String> {
        let notes = [
            (
                &self.unpaged,
                "answers with more tags than n asked for: what is compared here is a page with a whole list",
            ),
            (&self.unordered, "tags not in lexical order"),
        ];
        notes.into_iter().filter(|(flag, _)| flag.load(Ordering::Relaxed)).map(|(_, note)| note.to_owned())
    }
}

/// The tags must be the ones made, from `start` on; a registry that ignores `n` and `last` answers all.
fn check(mut received: Vec<String>, start: u64, wanted: u64, all: u64, seen: &Oddities) -> Result<()> {
    let ignored = received.len() as u64 == all && all != wanted;
    let (start, wanted) = if ignored { (0, all) } else { (start, wanted) };
    if received.len() as u64 != wanted {
        return Err(RequestError::Wrong(format!("{} tags instead of {wanted}", received.len())).into());
    }
    if !received.is_sorted() {
        seen.unordered.store(true, Ordering::Relaxed);
        received.sort_unstable();
    }
    match received.iter().zip(start..).find(|(tag, index)| **tag != fixture::tag(*index)) {
        Some((tag, index)) => {
            Err(RequestError::Wrong(format!("tag {tag} where {} belongs", fixture::tag(index))).into())
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tag_is_a_mismatch_and_a_misplaced_one_is_noted() {
        let seen = Oddities::default();
        let mut tags: Vec<String> = (10..20).map(fixture::tag).collect();
        check(tags.clone(), 10, 10, 50, &seen).expect("complete and in order");
        assert_eq!(seen.notes().count(), 0);
        assert!(check(tags.clone(), 11, 10, 50, &seen).is_err());
        assert!(check(tags[1..].to_vec(), 10, 10, 50, &seen).is_err());
        tags.swap(0, 9);
        check(tags, 10, 10, 50, &seen).expect("complete");
        assert_eq!(seen.notes().count(), 1);
    }
}
