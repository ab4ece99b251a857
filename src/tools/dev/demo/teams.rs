//! The documents of the example teams.
//!
//! They give nobody access if the cluster is later started with `--auth`: their groups have no members, and the tokens of
//! their robots are not kept.

use registry_client::{Client, Method};

use crate::access::token::new_robot_token;
use crate::documents::account::{Robot, RobotToken};

/// The team that has the most to show.
pub(super) const SHOP: &str = "example-shop";

/// The name and the team of each robot.
const ROBOTS: [(&str, &str); 3] =
    [("example-shop.ci", SHOP), ("example-shop.deploy", SHOP), ("example-payments.ci", "example-payments")];

/// Applies them together with other documents: all of them, or none if one of them exists.
pub(super) async fn apply(client: &Client, mut documents: Vec<String>) -> anyhow::Result<()> {
    documents.push(include_str!("teams.yaml").to_owned());
    for (name, team) in ROBOTS {
        let (_token, sha256) = new_robot_token();
        let robot =
            Robot::new(name.to_owned(), Some(team.to_owned()), Vec::new(), vec![RobotToken { sha256, expires: None }]);
        documents.push(serde_saphyr::to_string(&robot)?);
    }
    let body = documents.join("---\n").into();
    client.send(Method::PUT, "/api/v1/documents", &[("if-none-match", "*")], body).await?.expect(&[200])?;
    Ok(())
}
