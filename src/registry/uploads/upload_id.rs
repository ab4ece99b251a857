//! The id of an upload session: a version 8 UUID whose first 48 bits are the id of the node that has the session, so
//! that any node knows where to forward a request. The other 74 bits are random, so that ids cannot be guessed.

use flotilla_raft::NodeId;
use uuid::Uuid;

/// How many bytes at the start of an id name its owner.
const OWNER_BYTES: usize = 6;

/// A new id for a session on `owner`.
pub(crate) fn new(owner: NodeId) -> Uuid {
    let mut bytes: [u8; 16] = rand::random();
    let owner = owner.to_be_bytes();
    bytes[..OWNER_BYTES].copy_from_slice(&owner[owner.len() - OWNER_BYTES..]);
    Uuid::new_v8(bytes)
}

/// The node that has the session; `None` for an id that this registry never issued.
pub(crate) fn owner(id: &Uuid) -> Option<NodeId> {
    if id.get_version_num() != 8 {
        return None;
    }
    let owner = &id.as_bytes()[..OWNER_BYTES];
    Some(owner.iter().fold(0, |number, byte| (number << 8) | NodeId::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_names_its_owner() {
        for node in [1, 0xffff_ffff_ffff, 0x1234_5678_9abc] {
            assert_eq!(owner(&new(node)), Some(node));
        }
    }

    #[test]
    fn two_ids_of_one_owner_differ() {
        assert_ne!(new(1), new(1));
    }

    #[test]
    fn the_form_is_that_of_a_uuid() {
        let text = new(0x1234_5678_9abc).to_string();
        assert!(text.starts_with("12345678-9abc-8"), "{text}");
        assert!(matches!(text.as_bytes()[19], b'8' | b'9' | b'a' | b'b'), "{text}");
    }

    #[test]
    fn other_versions_have_no_owner() {
        assert_eq!(owner(&Uuid::new_v4()), None);
        assert_eq!(owner(&Uuid::nil()), None);
    }
}
