//! Invariant I37 with real receivers, while they and the leaders are killed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Result, ensure};
use chaos_tests::fixture::GROWN;
use chaos_tests::process::Process;
use chaos_tests::wait::{until, until_ok};
use chaos_tests::{ports, tools};
use serde_json::json;

use super::{KEY, Receiver, push, tag_all, with_secrets};
use crate::fixture::SOON;

/// A program that appends the image of each event that it accepts to a file.
struct Program {
    command: Vec<String>,
    /// The fields of its hook.
    fields: String,
    file: PathBuf,
    process: Option<Process>,
}

impl Program {
    /// The libraries of Standard Webhooks and CloudEvents.
    fn of_standards(program: &Path, folder: &Path) -> Result<Self> {
        let address = format!("127.0.0.1:{}", ports::free(1)?[0]);
        let file = folder.join("standards");
        let fields = format!("name: standards, url: 'http://{address}', signing_key_file: key");
        let command = vec![program.display().to_string(), address, KEY.to_owned(), file.display().to_string()];
        Ok(Self { command, fields, file, process: None })
    }

    /// `webhook`, which reads the format of Harbor and compares the header, as Flux does.
    fn webhook(folder: &Path) -> Result<Self> {
        let port = ports::free(1)?[0].to_string();
        let file = folder.join("webhook");
        let hooks = folder.join("hooks.json");
        let text = |text: &str| json!({"source": "string", "name": text});
        let header = json!({"source": "header", "name": "Authorization"});
        let hook = json!([{
            "id": "push", "execute-command": "/bin/sh", "include-command-output-in-response": true,
            "pass-arguments-to-command": [
                text("-c"), text(r#"echo "${1#*/}" >> "$0""#), text(&file.display().to_string()),
                {"source": "payload", "name": "event_data.resources.0.resource_url"},
            ],
            "trigger-rule": {"match": {"type": "value", "value": "Bearer hunter22", "parameter": header}},
            "trigger-rule-mismatch-http-response-code": 400,
        }]);
        fs::write(&hooks, hook.to_string())?;
        let command = ["webhook", "-ip", "127.0.0.1", "-port", &port, "-hooks", &hooks.display().to_string()];
        let fields = format!(
            "name: webhook, url: 'http://127.0.0.1:{port}/hooks/push', format: harbor, authorization_file: token"
        );
        Ok(Self { command: command.map(str::to_owned).to_vec(), fields, file, process: None })
    }

    /// Kills it if it runs, and starts it.
    fn restart(&mut self) -> Result<()> {
        self.process = None;
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).stdin(Stdio::null());
        self.process = Some(Process::start(command)?);
        Ok(())
    }

    /// The first arrivals, and the number of all.
    fn arrivals(&self) -> (Vec<String>, usize) {
        let text = fs::read_to_string(&self.file).unwrap_or_default();
        let mut seen = BTreeSet::new();
        (text.lines().filter(|line| seen.insert(*line)).map(str::to_owned).collect(), text.lines().count())
    }
}

/// Each round makes events. While they are on their way, it kills the leader or the receivers.
fn all_arrive_in_order(rounds: usize, per_round: usize) -> Result<()> {
    let [program] = tools::find(["receiver"])?;
    tools::require(&["webhook"])?;
    with_secrets(3, &[], async |cluster| {
        let client = cluster.client();
        let mut programs = [Program::of_standards(&program, cluster.folder())?, Program::webhook(cluster.folder())?];
        let image = push(&client, "app", "before").await?;
        for program in &mut programs {
            program.restart()?;
            client.apply(&format!("{{kind: hook, {}}}", program.fields)).await?;
        }
        let tag = |number: usize| format!("t{number:05}");
        for round in 0..rounds {
            let first = round * per_round;
            let tagged = async || tag_all(&client, "app", &image, (first..first + per_round).map(tag)).await;
            until_ok(SOON, "the tags are created", tagged).await?;
            until(GROWN, "the first of them arrives", async || (programs[1].arrivals().0.len() > first).then_some(()))
                .await?;
            if round % 2 == 0 {
                let leader = cluster.leader().await?;
                leader.kill();
                leader.restart()?;
                cluster.wait_ready(GROWN).await?;
            } else {
                programs.iter_mut().try_for_each(Program::restart)?;
            }
        }
        let wanted = Vec::from_iter((0..rounds * per_round).map(|number| format!("app:{}", tag(number))));
        for program in &programs {
            let has_last = async || Some(program.arrivals()).filter(|(first, _)| first.last() == wanted.last());
            let (first, all) = until(GROWN, "the last event arrives", has_last).await?;
            ensure!(
                first == wanted,
                "{}: {} of {} events, or out of order",
                program.command[0],
                first.len(),
                wanted.len()
            );
            println!("{}: {} events in order, {} repeated", program.command[0], first.len(), all - first.len());
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn events_arrive_in_order_although_leaders_and_receivers_are_killed() -> Result<()> {
    all_arrive_in_order(2, 200)
}

#[test]
#[ignore = "slow"]
fn ten_thousand_events_arrive_in_order() -> Result<()> {
    all_arrive_in_order(20, 500)
}

#[test]
#[ignore = "slow"]
fn each_push_arrives_before_the_next() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(3, &[], async |cluster| {
        let client = cluster.client();
        let mut times = Vec::new();
        client.apply(&receiver.hook("a", "signing_key_file: key")).await?;
        for number in 0..200 {
            let began = Instant::now();
            push(&client, "app", &format!("v{number}")).await?;
            receiver.events_up_to("a", &format!("tag.put app:v{number}")).await?;
            times.extend(receiver.each("a", |one| one.at).last().map(|at| *at - began));
        }
        times.sort();
        println!("from the beginning of a push to the request: median {:?}, slowest {:?}", times[100], times[199]);
        Ok(())
    })
}
