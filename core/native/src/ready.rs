//! The actions that the Raft core requests from its caller: entries to persist or apply, and messages
//! to send. They are converted to plain values, so that Python fetches them in one call.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use raft::eraftpb::Entry;

use crate::convert;

/// (index, term, data, voters, learners).
type SnapshotParts = (u64, u64, Py<PyBytes>, Vec<u64>, Vec<u64>);

#[pyclass(frozen, get_all, module = "quiesce_core._native")]
pub struct Ready {
    /// [(to, message)] that may be sent immediately.
    messages: Py<PyList>,
    /// [(to, message)] that may be sent only after everything in this ready is on disk.
    persisted_messages: Py<PyList>,
    /// [(index, term, encoded entry)] to persist. They replace any entries at the same or higher
    /// indexes.
    entries: Py<PyList>,
    /// (term, vote, commit) if it changed.
    hard_state: Option<(u64, u64, u64)>,
    must_sync: bool,
    /// Entries up to this index may be applied. 0 if there are no newly committed entries.
    committed: u64,
    /// [(index, context)].
    read_states: Py<PyList>,
    /// A state transfer to install. The log restarts after it.
    snapshot: Option<SnapshotParts>,
    /// (leader, role) if it changed.
    soft_state: Option<(u64, u8)>,
    /// Whether the messages announce that a membership change is committed. If so, they may be sent
    /// only after the commit index is on disk: a node that learns of its removal stops, and the
    /// other nodes must no longer depend on it.
    commit_first: bool,
}

impl Ready {
    /// Converts a raft-rs `Ready` to Python values. Moves its messages, read states and committed
    /// entries out, but leaves the new entries and the state transfer for `RaftCore::advance`.
    pub fn from_raft(
        py: Python<'_>,
        ready: &mut raft::Ready,
        commit_first: bool,
    ) -> PyResult<Self> {
        let messages = convert::encode_messages(py, ready.take_messages())?;
        let persisted_messages = convert::encode_messages(py, ready.take_persisted_messages())?;
        let read_states = PyList::empty(py);
        for state in ready.take_read_states() {
            read_states.append((state.index, PyBytes::new(py, &state.request_ctx)))?;
        }
        let snapshot = (!ready.snapshot().is_empty()).then(|| {
            let metadata = ready.snapshot().get_metadata();
            let conf = metadata.get_conf_state();
            let data = PyBytes::new(py, ready.snapshot().get_data()).unbind();
            (
                metadata.index,
                metadata.term,
                data,
                conf.voters.clone(),
                conf.learners.clone(),
            )
        });
        Ok(Ready {
            messages,
            persisted_messages,
            entries: convert::encode_entries(py, ready.entries())?,
            hard_state: ready.hs().map(|hs| (hs.term, hs.vote, hs.commit)),
            must_sync: ready.must_sync(),
            committed: last_index(&ready.take_committed_entries()),
            read_states: read_states.unbind(),
            snapshot,
            soft_state: ready
                .ss()
                .map(|ss| (ss.leader_id, convert::role_number(ss.raft_state))),
            commit_first,
        })
    }
}

/// The actions that are possible after a `Ready` is on disk.
#[pyclass(frozen, get_all, module = "quiesce_core._native")]
pub struct LightReady {
    messages: Py<PyList>,
    committed: u64,
    /// The commit index if it changed. It need not be written separately.
    commit: Option<u64>,
    /// See `Ready::commit_first`.
    commit_first: bool,
}

impl LightReady {
    pub fn from_raft(
        py: Python<'_>,
        light: &mut raft::LightReady,
        commit_first: bool,
    ) -> PyResult<Self> {
        let messages = convert::encode_messages(py, light.take_messages())?;
        Ok(LightReady {
            messages,
            committed: last_index(&light.take_committed_entries()),
            commit: light.commit_index(),
            commit_first,
        })
    }
}

fn last_index(entries: &[Entry]) -> u64 {
    entries.last().map_or(0, |entry| entry.index)
}
