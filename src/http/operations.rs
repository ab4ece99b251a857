//! How a handler tells the audit log what it does, whatever the path of its request is.

use std::cell::RefCell;
use std::rc::Rc;

use actix_web::{HttpMessage as _, HttpRequest};

use crate::access::audit::AuditOperation;

/// What a handler has stated about its request. Cheap to clone; clones share their notes.
///
/// State the operations **before** the change, so that the record also has them if it is refused, fails or is interrupted.
/// The status of the response says how it ended.
#[derive(Clone, Default)]
pub(crate) struct OperationNotes(Rc<RefCell<StatedOperations>>);

#[derive(Default)]
pub(super) struct StatedOperations {
    pub(super) operations: Vec<AuditOperation>,
    pub(super) is_dry_run: bool,
}

impl OperationNotes {
    /// The notes of a request, which are kept in its extensions.
    pub(crate) fn of(request: &HttpRequest) -> Self {
        request.extensions_mut().get_or_insert_with(Self::default).clone()
    }

    /// Replaces the operations.
    pub(crate) fn set(&self, operations: impl IntoIterator<Item = AuditOperation>) {
        let operations = Vec::from_iter(operations);
        self.0.borrow_mut().operations = operations;
    }

    /// Says whether the operations are only checked. Only the handler may say so: a route that has no dry run ignores a
    /// parameter that asks for one.
    pub(crate) fn set_dry_run(&self, is_dry_run: bool) {
        self.0.borrow_mut().is_dry_run = is_dry_run;
    }

    pub(crate) fn is_dry_run(&self) -> bool {
        self.0.borrow().is_dry_run
    }

    /// The revision to which the request rolls something back, if it does.
    pub(crate) fn rollback_revision(&self) -> Option<u64> {
        self.0.borrow().operations.first()?.to_revision
    }

    pub(super) fn take(&self) -> StatedOperations {
        self.0.take()
    }
}
