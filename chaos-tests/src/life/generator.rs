//! Turns a seed into a sequence.
//!
//! Faults hide where a few features meet, and a sequence that uses everything evenly rarely gets there. So each seed picks a
//! few repositories and tags, leaves out some features, and mostly returns to the names that it has just used.

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::documents::{Clause, Policy, Retention, Switch};
use super::names::{Architecture, FAMILIES, Layout, Manifest, RELEASES, Reference, Repository, Shape, Tag};
use super::operation::{Actor, Operation, RemoteState, Scope};

const STEPS: usize = 50;

/// How far a wrong date is in the future: further than any rule keeps something.
const WRONG_BY_DAYS: u32 = 30;

/// Adds one or more steps.
type Move = fn(&mut Generator);

/// The features, each with its moves and their weights. Every sequence has the first.
const FEATURES: [&[(u32, Move)]; 9] = [
    &[
        (8, Generator::push),
        (4, Generator::pull),
        (2, Generator::remove),
        (1, Generator::rollback),
        (1, Generator::upstream),
    ],
    &[(7, Generator::attach), (2, Generator::policy), (3, Generator::start)],
    &[(4, Generator::start), (1, Generator::stop), (3, Generator::running)],
    &[(5, Generator::block), (1, Generator::unblock)],
    &[(2, Generator::rules), (4, Generator::clean_up), (2, Generator::evict)],
    &[(4, Generator::backup), (1, Generator::restore)],
    &[(5, Generator::promote)],
    &[(4, Generator::undo), (1, Generator::undo_retention), (2, Generator::delete_repository)],
    &[(3, Generator::start_remote), (1, Generator::remote)],
];

const SHAPES: [Shape; 7] =
    [Shape::Amd, Shape::Amd, Shape::Multi, Shape::Multi, Shape::Nested, Shape::Patched, Shape::Built];

pub(super) fn generate(seed: u64) -> Vec<Operation> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut repositories =
        [Repository::App, Repository::App, Repository::Web, Repository::Hub, Repository::Hub, Repository::OldHub];
    let mut tags = RELEASES.map(Tag::Release);
    repositories.shuffle(&mut random);
    tags.shuffle(&mut random);
    let has = [true, random.random_bool(0.7)].into_iter().chain(std::iter::repeat_with(|| random.random_bool(0.6)));
    let has: Vec<bool> = has.take(FEATURES.len()).collect();
    let moves: Vec<_> = FEATURES.iter().zip(&has).filter(|(_, has)| **has).flat_map(|(moves, _)| *moves).collect();
    let mut generator = Generator {
        repositories: repositories[..random.random_range(1..=2)].to_vec(),
        tags: tags[..random.random_range(2..=tags.len())].to_vec(),
        families: random.random_range(2..=FAMILIES),
        random,
        steps: Vec::new(),
    };
    generator.push();
    while generator.steps.len() < STEPS {
        let (_, next) = moves.choose_weighted(&mut generator.random, |(weight, _)| *weight).expect("there are moves");
        next(&mut generator);
    }
    if generator.chance(0.3) {
        // Only undo counts steps, and it is right for any number.
        generator.steps.insert(generator.random.random_range(0..STEPS / 2), Operation::Follow);
    }
    // These come last, so that they do not change which other steps a seed has.
    generator.add_outages();
    if generator.chance(0.3) {
        generator.add_wrong_date();
    }
    generator.steps
}

struct Generator {
    random: StdRng,
    repositories: Vec<Repository>,
    tags: Vec<Tag>,
    families: u8,
    steps: Vec<Operation>,
}

impl Generator {
    fn push(&mut self) {
        let repository = self.repository();
        let image = self.image();
        let tag = *self.tags.choose(&mut self.random).expect("there are tags");
        let blocked =
            self.recent(
                |step| if let Operation::Block(name, _) = step { Some((name.repository, name.tag?)) } else { None },
            );
        let (repository, tag) = blocked.filter(|_| self.chance(0.4)).unwrap_or((repository, tag));
        let tag = self.chance(0.9).then_some(tag);
        self.steps.push(Operation::Push(repository, tag, image));
        if let Some(tag) = tag.filter(|_| repository.is_cached() && self.chance(0.5)) {
            self.steps.push(Operation::Pull(Reference::by_tag(repository, tag), Architecture::Amd64));
        }
    }

    fn attach(&mut self) {
        if self
            .last(|step| if let Operation::Set(Switch::Signer, is_on) = step { Some(*is_on) } else { None })
            .is_none()
        {
            self.steps.push(Operation::Set(Switch::Signer, true));
        }
        let (mut repository, _, pushed) = self.pushed();
        let image = if self.chance(0.2) { self.image() } else { self.part_of(pushed) };
        if self.chance(0.1) {
            repository = Repository::Signatures;
        }
        let layout = if self.chance(0.3) { Layout::Sig } else { self.one_of(Layout::ALL) };
        self.steps.push(Operation::Push(repository, None, image.attachment(layout)));
    }

    fn remove(&mut self) {
        let step = match self.pushed() {
            (repository, Some(tag), _) if self.chance(0.6) => Operation::Untag(repository, tag),
            (repository, _, image) => Operation::Delete(repository, self.part_of(image)),
        };
        self.steps.push(step);
    }

    fn rollback(&mut self) {
        let (repository, tag, _) = self.pushed();
        self.steps.extend(tag.filter(|_| !repository.is_cached()).map(|tag| Operation::Rollback(repository, tag)));
    }

    fn promote(&mut self) {
        let source = self.name();
        let target = self.repository();
        let target = if target.is_cached() || self.chance(0.5) {
            self.one_of(&[Repository::App, Repository::Web])
        } else {
            target
        };
        let tag = *self.tags.choose(&mut self.random).expect("there are tags");
        self.steps.push(Operation::Promote(source, target, tag));
        let name = Reference::by_tag(target, tag);
        let next =
            self.one_of(&[Operation::Start(name), Operation::Untag(target, tag), Operation::Rollback(target, tag)]);
        let is_used = self.chance(0.4);
        self.steps.extend(is_used.then_some(next));
    }

    fn pull(&mut self) {
        let architecture = if self.chance(0.7) { Architecture::Amd64 } else { Architecture::Arm64 };
        let name = self.name();
        self.steps.push(Operation::Pull(name, architecture));
    }

    fn upstream(&mut self) {
        if self.repositories.iter().any(|repository| repository.is_cached()) {
            let is_on = self.last(|step| if let Operation::Upstream(is_on) = step { Some(*is_on) } else { None });
            self.steps.push(Operation::Upstream(is_on == Some(false)));
        }
    }

    fn start(&mut self) {
        let name = self.name();
        let bypasses = name.repository.is_cached() && self.chance(0.25);
        self.steps.push(if bypasses { Operation::Bypass(name) } else { Operation::Start(name) });
    }

    fn stop(&mut self) {
        let name = self.recent(|step| {
            if let Operation::Start(name) | Operation::StartRemote(name) | Operation::Bypass(name) = step {
                Some(*name)
            } else {
                None
            }
        });
        self.steps.extend(name.map(Operation::Stop));
    }

    fn running(&mut self) {
        let step = self.one_of(&[Operation::Running, Operation::Running, Operation::Fetch]);
        self.steps.push(step);
    }

    fn block(&mut self) {
        let again = self.recent(|step| if let Operation::Block(name, _) = step { Some(*name) } else { None });
        let mut name = again.filter(|_| self.chance(0.5)).unwrap_or_else(|| self.name());
        name.tag = name.lone_tag();
        let scope = if name.tag.is_some() && self.chance(0.3) { self.one_of(Scope::ALL) } else { Scope::All };
        self.steps.push(Operation::Block(name, scope));
    }

    fn unblock(&mut self) {
        let name = self.recent(|step| if let Operation::Block(name, _) = step { Some(*name) } else { None });
        self.steps.extend(name.map(Operation::Unblock));
    }

    fn policy(&mut self) {
        let step = match self.random.random_range(0..5) {
            0 => Operation::Set(Switch::Signer, self.chance(0.6)),
            1 => Operation::Policy(Policy::SignedVersions),
            _ => Operation::Policy(self.one_of(Policy::ALL)),
        };
        self.steps.push(step);
    }

    fn rules(&mut self) {
        let step = match self.random.random_range(0..8) {
            0 => Operation::Retention(None),
            1 | 2 => Operation::Set(Switch::Untagged, self.chance(0.7)),
            3 | 4 => Operation::Set(Switch::Immutable, self.chance(0.6)),
            _ => self.retention(),
        };
        self.steps.push(step);
    }

    fn retention(&mut self) -> Operation {
        let clauses = Clause::ALL.iter().copied().filter(|_| self.chance(0.25)).collect();
        Operation::Retention(Some(Retention { newest: self.one_of(&[1, 1, 2, 3]), clauses }))
    }

    /// Space is freed in several stages, each after its own time.
    fn clean_up(&mut self) {
        if !self.steps.iter().any(|step| matches!(step, Operation::Retention(_) | Operation::Set(Switch::Untagged, _)))
        {
            let rule = self.retention();
            self.steps.push(rule);
        }
        for _ in 0..self.one_of(&[1, 1, 1, 3]) {
            for step in [Operation::Wait(self.one_of(&[1, 2, 4])), Operation::Retain, Operation::Collect] {
                if self.chance(0.8) {
                    self.steps.push(step);
                }
            }
        }
    }

    fn evict(&mut self) {
        if self.repositories.iter().any(|repository| repository.is_cached()) {
            self.steps.push(Operation::Evict);
        }
    }

    fn backup(&mut self) {
        let imports = self.steps.contains(&Operation::Export) && self.chance(0.7);
        self.steps.push(if imports { Operation::Import } else { Operation::Export });
    }

    fn restore(&mut self) {
        self.steps.push(Operation::Restore);
    }

    fn undo(&mut self) {
        if self.chance(0.3) {
            let attached = self.recent(|step| match step {
                Operation::Push(repository, _, one) if one.layout.is_some() => Some((*repository, *one)),
                _ => None,
            });
            self.steps.extend(attached.map(|(repository, one)| Operation::Delete(repository, one)));
            self.remove();
        }
        let steps = self.one_of(&[1, 2, 3, 5, 8, 20]);
        let spared = if self.chance(0.3) { self.random.random_range(0..steps) } else { 0 };
        self.steps.push(Operation::Undo { by: Actor::Client, steps, spared });
        if self.chance(0.3) {
            self.steps.push(Operation::Reverse);
        }
    }

    fn undo_retention(&mut self) {
        let start = self.steps.len();
        let rule = self.retention();
        self.steps.push(rule);
        self.clean_up();
        if self.chance(0.7) {
            self.steps.push(Operation::Retention(None));
        }
        self.steps.push(Operation::Undo { by: Actor::Retention, steps: self.steps.len() - start, spared: 0 });
    }

    fn delete_repository(&mut self) {
        let (repository, ..) = self.pushed();
        if repository.is_cached() {
            return;
        }
        if self.chance(0.9) {
            self.steps.push(Operation::DeleteRepository(repository));
        }
        for _ in 0..self.one_of(&[0, 1, 2]) {
            let next = self.one_of::<Move>(&[Self::push, Self::clean_up, Self::backup, Self::start]);
            next(self);
        }
        if self.chance(0.2) {
            self.steps.push(Operation::EraseRepository(repository));
        }
        if self.chance(0.7) {
            self.steps.push(Operation::RestoreRepository(repository));
        }
    }

    fn start_remote(&mut self) {
        let state = self.last(|step| if let Operation::Remote(state) = step { Some(*state) } else { None });
        if state != Some(RemoteState::On) {
            self.steps.push(Operation::Remote(RemoteState::On));
        }
        let name = self.name();
        self.steps.push(Operation::StartRemote(name));
        if self.chance(0.3) {
            let step = self.one_of(&[Operation::Retain, Operation::Collect]);
            self.steps.push(step);
        }
    }

    fn remote(&mut self) {
        if self.steps.contains(&Operation::Remote(RemoteState::On)) {
            let state = self.one_of(&[RemoteState::Off, RemoteState::Off, RemoteState::Retired]);
            self.steps.push(Operation::Remote(state));
        }
    }

    /// Lets some of the days pass without power.
    fn add_outages(&mut self) {
        for step in &mut self.steps {
            if let Operation::Wait(days) = *step
                && self.random.random_bool(0.25)
            {
                *step = Operation::Outage(days);
            }
        }
    }

    /// Gives some steps a date in the future.
    fn add_wrong_date(&mut self) {
        let start = self.random.random_range(1..self.steps.len());
        let count = self.steps[start..].iter().take_while(|step| step.allows_reset()).count();
        self.steps.insert(start + count, Operation::ResetTime);
        self.steps.insert(start, Operation::Outage(WRONG_BY_DAYS));
    }

    /// A name for something that was pushed, in any of the three forms.
    fn name(&mut self) -> Reference {
        let (repository, tag, image) = self.pushed();
        match tag {
            Some(tag) if self.chance(0.6) => Reference::by_tag(repository, tag),
            _ => Reference { repository, tag: tag.filter(|_| self.chance(0.5)), manifest: Some(self.part_of(image)) },
        }
    }

    fn pushed(&mut self) -> (Repository, Option<Tag>, Manifest) {
        let pushed = self.recent(|step| match step {
            Operation::Push(repository, tag, image) if image.layout.is_none() => Some((*repository, *tag, *image)),
            _ => None,
        });
        pushed.expect("every sequence begins with a push")
    }

    /// Mostly the image itself, and sometimes a manifest inside it.
    fn part_of(&mut self, image: Manifest) -> Manifest {
        let parts: Vec<_> = image.tree().into_iter().filter(|part| part.shape != Shape::Provenance).collect();
        if self.chance(0.65) { image } else { self.one_of(&parts) }
    }

    fn image(&mut self) -> Manifest {
        Manifest::image(self.one_of(&SHAPES), self.random.random_range(1..=self.families))
    }

    fn repository(&mut self) -> Repository {
        *self.repositories.choose(&mut self.random).expect("there are repositories")
    }

    /// Something from an earlier step. Later steps are more likely.
    fn recent<T: Copy>(&mut self, find: impl Fn(&Operation) -> Option<T>) -> Option<T> {
        let found: Vec<T> = self.steps.iter().rev().filter_map(find).collect();
        found.iter().find(|_| self.chance(0.4)).or(found.first()).copied()
    }

    fn last<T>(&self, find: impl Fn(&Operation) -> Option<T>) -> Option<T> {
        self.steps.iter().rev().find_map(find)
    }

    fn one_of<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.random).expect("there is a choice").clone()
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }
}

#[cfg(test)]
mod tests {
    use super::super::operation::{parse, print};
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_sequence_and_its_text_reads_back() {
        for seed in 0..50 {
            assert_eq!(parse(&print(&generate(seed))).expect("a valid text"), generate(seed));
        }
    }
}
