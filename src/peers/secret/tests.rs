//! Which nodes are accepted, depending on the lines of the secret files. `tests/it/peers.rs` tests the same between
//! processes.

use std::io::{Read, Write};

use rustls::pki_types::ServerName;
use rustls::{ClientConnection, ServerConnection};

use super::file::tests::joined;
use super::*;

fn keys(files: &[&str]) -> Arc<Keys> {
    Keys::new(Secret::parse(joined(files)).expect("valid"))
}

/// Connects two nodes, and sends a byte each way.
fn connect(client: &Arc<Keys>, server: &Arc<Keys>) -> Result<(), rustls::Error> {
    let name = ServerName::try_from("n1").expect("a name");
    let mut client = ClientConnection::new(Arc::new(client.client_config()?), name)?;
    let mut server = ServerConnection::new(Arc::new(server.server_config()?))?;
    client.writer().write_all(b"?").expect("buffered");
    server.writer().write_all(b"!").expect("buffered");
    let mut asked = [0];
    let mut answered = [0];
    for _ in 0..4 {
        let mut sent = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut sent).expect("to memory");
        }
        server.read_tls(&mut sent.as_slice()).expect("from memory");
        server.process_new_packets()?;
        sent.clear();
        while server.wants_write() {
            server.write_tls(&mut sent).expect("to memory");
        }
        client.read_tls(&mut sent.as_slice()).expect("from memory");
        client.process_new_packets()?;
        let _ = (server.reader().read(&mut asked), client.reader().read(&mut answered));
    }
    assert_eq!((asked, answered), (*b"?", *b"!"));
    assert_eq!(client.negotiated_key_exchange_group().map(|group| group.name()), Some(rustls::NamedGroup::X25519));
    Ok(())
}

#[test]
fn nodes_connect_at_each_step_of_a_rotation_and_not_beyond() {
    let old = &*generate(&[]).expect("made");
    let new = &*generate(&[]).expect("made");
    let steps = [keys(&[old]), keys(&[old, new]), keys(&[new, old]), keys(&[new])];
    for (one, other) in [(0, 0), (0, 1), (1, 1), (1, 2), (2, 2), (2, 3), (3, 3)] {
        assert_eq!(connect(&steps[one], &steps[other]), Ok(()), "steps {one} and {other}");
        assert_eq!(connect(&steps[other], &steps[one]), Ok(()), "steps {other} and {one}");
    }
    for (one, other) in [(0, 3), (3, 0), (0, 2), (3, 1)] {
        assert!(connect(&steps[one], &steps[other]).is_err(), "steps {one} and {other}");
    }
    assert!(steps.iter().map(|keys| keys.refused.get()).sum::<u64>() >= 4);
}

#[test]
fn a_changed_file_is_used_only_if_it_is_valid_and_has_a_line_in_common() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("cluster.secret");
    let old = &*generate(&[]).expect("made");
    let new = &*generate(&[]).expect("made");
    let secret = ClusterSecret { file: file.clone(), keys: keys(&[old]), connections: Arc::default() };
    let reload = |text: &str| {
        std::fs::write(&file, text).expect("written");
        secret.reload().map(|()| secret.keys.get().peers.len()).map_err(|problem| format!("{problem:#}"))
    };
    assert!(reload(new).is_err_and(|problem| problem.contains("none of the secret lines in use")));
    assert!(reload(&old[..old.len() / 2]).is_err_and(|problem| problem.contains("missing or damaged")));
    assert_eq!(secret.keys.get().fingerprint(), keys(&[old]).get().fingerprint());
    assert_eq!(reload(&joined(&[old, new])), Ok(2));
    assert_eq!(reload(new), Ok(1));

    let parsed = secret.get();
    assert_eq!(reload(new), Ok(1));
    assert!(Arc::ptr_eq(&parsed, &secret.get()), "an unchanged file is not parsed again");
}
