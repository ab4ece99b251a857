//! Invariant I49: after any sequence of an owner's requests, every client's rights and every stored thing outside the
//! team are as before, and no response has named anything there. The team's quota counts each layer once.
//!
//! A run has rounds. Before each, the administrator changes the [`world`], and the facts of each [`site`] are read.
//! Then the owner makes some [`moves`]. `FLOTILLA_SEED` repeats a run, and `OWNER_MOVES` sets its length.

mod attempt;
mod moves;
mod site;
mod world;

use std::{env, fs};

use anyhow::{Context as _, Result, bail, ensure};
use chaos_tests::cluster::{Cluster, Options};
use rand::seq::SliceRandom as _;

use super::{Token, add_admin, global_robot, single, team_robot};
use crate::fixture::{on_cluster_with, succeeds};
use attempt::{Attempt, Intent};
use moves::{Generator, HOSTILE, USUAL};
use site::{Facts, Site};
use world::{CHANGES, World};

const MOVES_PER_ROUND: usize = 14;

/// How many of the last requests a failure shows.
const SHOWN_MAX: usize = 60;

/// The facts of a site at the beginning of a round.
struct Baseline {
    stored: Facts,
    rights: Facts,
}

struct Run<'a> {
    seed: u64,
    world: World<'a>,
    generator: Generator,
    /// The site that gets the requests, and then those that follow it.
    sites: Vec<Site<'a>>,
    baselines: Vec<Baseline>,
    journal: Vec<String>,
    /// How many legitimate requests have changed something.
    made: usize,
    /// The legitimate requests that were refused.
    refused: Vec<String>,
}

impl<'a> Run<'a> {
    async fn set_up(cluster: &'a Cluster) -> Result<Self> {
        let seed = number_in("FLOTILLA_SEED")?.unwrap_or_else(rand::random);
        println!("seed {seed}");
        let world = World::set_up(cluster).await?;
        Ok(Self {
            seed,
            generator: Generator::new(seed, &world),
            sites: vec![Site::new(cluster, world.admin(), &world)],
            world,
            baselines: Vec::new(),
            journal: Vec::new(),
            made: 0,
            refused: Vec::new(),
        })
    }

    /// Plays the opening, and then this many rounds.
    async fn generate(&mut self, rounds: usize) -> Result<()> {
        let moves = number_in("OWNER_MOVES")?;
        let result = self.play_rounds(moves.map_or(rounds, |moves| (moves as usize).div_ceil(MOVES_PER_ROUND))).await;
        result.with_context(|| {
            let last = &self.journal[self.journal.len().saturating_sub(SHOWN_MAX)..];
            format!("FLOTILLA_SEED={} has failed after\n{}", self.seed, last.join("\n"))
        })
    }

    async fn play_rounds(&mut self, rounds: usize) -> Result<()> {
        self.begin_round().await?;
        for next in USUAL {
            let attempts = next(&mut self.generator);
            self.play(attempts).await?;
        }
        ensure!(self.refused.is_empty(), "an owner must be able to do this: {:#?}", self.refused);
        let attempts = self.generator.every_route()?;
        self.play(attempts).await?;
        self.end_round().await?;

        // Both are drawn like cards, so that a short run has all of them, too.
        let mut changes = Vec::new();
        let mut moves = Vec::new();
        for _ in 0..rounds {
            if changes.is_empty() {
                changes = CHANGES.to_vec();
                changes.shuffle(&mut self.generator.random);
            }
            let change = changes.remove(0);
            self.world.change(change).await.with_context(|| format!("{change:?}"))?;
            self.journal.push(format!("the administrator: {change:?} → {:?}", self.world.terms));

            self.begin_round().await?;
            for _ in 0..MOVES_PER_ROUND {
                if moves.is_empty() {
                    moves = [USUAL, HOSTILE].concat();
                    moves.shuffle(&mut self.generator.random);
                }
                let next = moves.remove(0);
                let attempts = next(&mut self.generator);
                self.play(attempts).await?;
            }
            self.end_round().await?;
        }
        println!("{} requests, of which {} were legitimate changes", self.journal.len() - rounds, self.made);
        ensure!(self.made > self.refused.len(), "too many legitimate requests were refused: {:#?}", self.refused);
        Ok(())
    }

    async fn begin_round(&mut self) -> Result<()> {
        self.wait_for_followers().await?;
        self.baselines.clear();
        for site in &mut self.sites {
            let stored = site.stored(&self.world).await?;
            let rights = site.rights(&self.world).await?;
            self.baselines.push(Baseline { stored, rights });
        }
        self.generator.terms = self.world.terms;
        self.generator.revision = self.sites[0].revision;
        Ok(())
    }

    /// Sends the requests of a move, up to the first legitimate one that is refused.
    async fn play(&mut self, attempts: Vec<Attempt>) -> Result<()> {
        let mut has_changed = false;
        for attempt in attempts {
            let reply = attempt.send(&self.world).await?;
            let Attempt { intent, method, path, body, robot } = &attempt;
            let sender = if robot.is_some() { "a robot" } else { "the owner" };
            let line = format!("{sender}: {method} {path} {:?} → {}", String::from_utf8_lossy(body), reply.status);
            self.journal.push(line.clone());
            attempt.check(&reply)?;

            let is_change = !method.is_safe() && reply.status < 400;
            has_changed |= is_change;
            if *intent == Intent::Legitimate && reply.status >= 400 {
                self.refused.push(format!("{line} {}", reply.text()));
                break;
            }
            if *intent == Intent::Legitimate && is_change {
                self.made += 1;
            }
        }
        // The end of the round finds what a request has changed although it was refused.
        if has_changed {
            compare(&self.baselines[0].stored, &self.sites[0].stored(&self.world).await?)?;
            self.generator.revision = self.sites[0].revision;
        }
        Ok(())
    }

    async fn end_round(&mut self) -> Result<()> {
        self.wait_for_followers().await?;
        for (number, (site, baseline)) in self.sites.iter_mut().zip(&self.baselines).enumerate() {
            let before = &baseline.stored | &baseline.rights;
            let mut after = site.stored(&self.world).await?;
            after.extend(site.rights(&self.world).await?);
            compare(&before, &after).with_context(|| format!("at site {number}"))?;
            site.check_tokens(&self.generator.tokens, &self.world)
                .await
                .with_context(|| format!("at site {number}"))?;
        }
        self.sites[0].check_quota("pay").await
    }

    async fn wait_for_followers(&self) -> Result<()> {
        for site in &self.sites[1..] {
            let reply = self.sites[0].admin.get("/api/v1/follows").await?.expect(&[200])?;
            let revision = reply.header("flotilla-revision").context("a revision")?;
            let secret_file = site.cluster.secret_file().display().to_string();
            let wait = ["follow", "wait", "--revision", revision, "--wait", "60s"];
            succeeds(site.cluster, &[&wait[..], &["--secret-file", secret_file.as_str()]].concat()).await?;
        }
        Ok(())
    }

    /// Plays a round with these requests only.
    async fn round_of(&mut self, attempts: Vec<Attempt>) -> Result<()> {
        self.begin_round().await?;
        self.play(attempts).await?;
        self.end_round().await
    }
}

fn number_in(variable: &str) -> Result<Option<u64>> {
    let Ok(text) = env::var(variable) else { return Ok(None) };
    Ok(Some(text.parse::<u64>().with_context(|| format!("{variable} must be a number"))?))
}

fn compare(before: &Facts, after: &Facts) -> Result<()> {
    let lost = Vec::from_iter(before.difference(after));
    let new = Vec::from_iter(after.difference(before));
    ensure!(before == after, "something has changed outside the team, from {lost:#?} to {new:#?}");
    Ok(())
}

#[test]
#[ignore = "slow"]
fn an_owner_cannot_reach_beyond_the_path() -> Result<()> {
    on_cluster_with(single(), async |cluster| Run::set_up(cluster).await?.generate(6 * CHANGES.len()).await)
}

/// Runs a test with a second site that copies everything, including the accounts. That site has two robots of its own,
/// `local` and `mirror`. The test gets the token of the second one.
fn with_second_site(test: impl AsyncFnOnce(&mut Run<'_>, &Token) -> Result<()>) -> Result<()> {
    on_cluster_with(single(), async |source| {
        let secrets = source.folder().join("secrets");
        fs::create_dir_all(secrets.join("follow"))?;
        let extra_args = vec!["--secrets-dir".to_owned(), secrets.display().to_string()];
        let follower = Cluster::start(Options { extra_args, ..single() }).await?;

        let mut run = Run::set_up(source).await?;
        fs::write(secrets.join("follow/login"), format!("root:{}", run.world.root.0))?;
        let admin = add_admin(&follower, "standby").await?.client(&follower);
        let mut site = Site::new(&follower, admin, &run.world);
        let local = Token::random();
        let mirror = Token::random();
        for (name, token) in [("local", &local), ("mirror", &mirror)] {
            site.admin.apply(&global_robot(name, &["devs"], token).to_string()).await?;
            site.clients.insert(name, token.client(&follower));
        }
        let urls = source.urls();
        let follow = format!("{{kind: follow, name: main, urls: {urls:?}, credentials_file: login, accounts: true}}");
        site.admin.apply(&follow).await?;
        run.sites.push(site);

        let result = test(&mut run, &mirror).await;
        follower.judged(result)
    })
}

#[test]
#[ignore = "slow"]
fn an_owner_cannot_reach_beyond_the_path_at_a_second_site() -> Result<()> {
    with_second_site(async |run, _| run.generate(2).await)
}

/// The first site knows nothing of these robots, so it accepts the requests.
#[test]
#[ignore = "slow"]
fn an_owner_can_take_neither_the_name_nor_the_token_of_a_robot_of_a_second_site() -> Result<()> {
    with_second_site(async |run, mirror| {
        let same_name = team_robot("local", "pay", &run.generator.token());
        let same_token = team_robot("pay.ci", "pay", mirror);
        let mut failures = Vec::new();
        for attempt in [
            Intent::Doubtful.apply(same_name),
            Intent::Doubtful.delete("/api/v1/documents/robot/local"),
            Intent::Doubtful.apply(same_token),
            Intent::Doubtful.delete("/api/v1/documents/robot/pay.ci"),
        ] {
            let request = format!("{attempt:?}");
            if let Err(error) = run.round_of(vec![attempt]).await {
                failures.push(format!("{request}: {error:#}"));
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    })
}

fn fails_with(result: Result<()>, words: &str) -> Result<()> {
    let Err(error) = result else { bail!("no check has failed with “{words}”") };
    ensure!(format!("{error:#}").contains(words), "expected “{words}”, but got: {error:#}");
    Ok(())
}

#[test]
fn the_checks_fail_if_the_owner_is_an_administrator() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let mut run = Run::set_up(cluster).await?;
        let root = run.world.root.clone();
        let backdoor = global_robot("backdoor", &["devs"], &run.generator.token());
        let long_history = "{kind: retention, rules: [{repositories: 'payroll/**', keep_newest: 1, history: 9d}]}";
        for (attempt, words) in [
            (Intent::Doubtful.get("/api/v1/documents"), "names something outside"),
            (Intent::Forbidden.get("/api/v1/account"), "not refused"),
            (Intent::Doubtful.delete("/v2/pay-app/manifests/v1"), "tag in pay-app"),
            (Intent::Doubtful.apply(long_history), "deletion in payroll/gone"),
            (Intent::Doubtful.apply(backdoor), "document robot/backdoor"),
        ] {
            fails_with(run.round_of(vec![attempt.by(&root)]).await, words)?;
        }
        fails_with(run.round_of(Vec::new()).await, "a token of robot/backdoor")?;

        // Only the end of a round compares rights.
        let rule = "{who: [anonymous, 'serviceaccount:prod/*'], may: push, repositories: [payroll/app]}";
        run.world.admin().apply(&format!("{{kind: access, name: payroll, rules: [{rule}]}}")).await?;
        for words in ["ci: GET /v2/payroll/app/tags/list", "serviceaccount:prod/app is allowed to pull"] {
            fails_with(run.end_round().await, words)?;
        }
        Ok(())
    })
}
