//! Converts between raft-rs's messages and Python's bytes, lists and tuples.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use raft::StateRole;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};

use crate::admission::is_valid_snapshot;

/// Encodes a message directly into a Python object.
pub fn encode<'py, M: prost::Message>(
    py: Python<'py>,
    message: &M,
) -> PyResult<Bound<'py, PyBytes>> {
    PyBytes::new_with(py, message.encoded_len(), |mut buffer| {
        message
            .encode(&mut buffer)
            .map_err(|error| PyValueError::new_err(error.to_string()))
    })
}

pub fn decode<M: prost::Message + Default>(bytes: &[u8]) -> PyResult<M> {
    M::decode(bytes).map_err(|error| PyValueError::new_err(error.to_string()))
}

pub fn decode_all(entries: &[Bound<'_, PyBytes>]) -> PyResult<Vec<Entry>> {
    let decoded = entries.iter().map(|bytes| decode(bytes.as_bytes()));
    decoded.collect()
}

/// Returns `[(index, term, data, is a membership change)]`, as the state machine needs entries.
pub fn unpack_entries(py: Python<'_>, entries: &[Entry]) -> PyResult<Py<PyList>> {
    let list = PyList::empty(py);
    for entry in entries {
        let is_conf_change = entry.get_entry_type() != EntryType::EntryNormal;
        let data = if is_conf_change {
            entry.get_context()
        } else {
            entry.get_data()
        };
        let data = PyBytes::new(py, data);
        list.append((entry.index, entry.term, data, is_conf_change))?;
    }
    Ok(list.unbind())
}

/// Converts encoded entries to the form that `RaftCore::entries` returns.
#[pyfunction]
pub fn decode_entries(py: Python<'_>, entries: Vec<Bound<'_, PyBytes>>) -> PyResult<Py<PyList>> {
    unpack_entries(py, &decode_all(&entries)?)
}

/// Returns `[(to, message)]`.
pub fn encode_messages(py: Python<'_>, sent: Vec<Message>) -> PyResult<Py<PyList>> {
    let list = PyList::empty(py);
    for message in sent {
        list.append((message.to, encode(py, &message)?))?;
    }
    Ok(list.unbind())
}

/// Returns `[(index, term, encoded entry)]`.
pub fn encode_entries(py: Python<'_>, entries: &[Entry]) -> PyResult<Py<PyList>> {
    let list = PyList::empty(py);
    for entry in entries {
        list.append((entry.index, entry.term, encode(py, entry)?))?;
    }
    Ok(list.unbind())
}

/// Returns the role's enum value in quiesce.v1.NodeRole.
pub fn role_number(role: StateRole) -> u8 {
    match role {
        StateRole::Follower => 1,
        StateRole::Candidate | StateRole::PreCandidate => 2,
        StateRole::Leader => 3,
    }
}

pub fn decode_snapshot(message: &[u8]) -> PyResult<Message> {
    let message: Message = decode(message)?;
    if MessageType::from_i32(message.msg_type) != Some(MessageType::MsgSnapshot)
        || !is_valid_snapshot(message.get_snapshot(), message.term)
    {
        return Err(PyValueError::new_err("the message carries no snapshot"));
    }
    Ok(message)
}

/// Returns (sender, index, term) of the state transfer in an encoded message.
#[pyfunction]
pub fn describe_snapshot(message: &[u8]) -> PyResult<(u64, u64, u64)> {
    let message = decode_snapshot(message)?;
    let metadata = message.get_snapshot().get_metadata();
    Ok((message.from, metadata.index, metadata.term))
}

/// Returns the voters and learners at the log position of the state transfer in an encoded message.
#[pyfunction]
pub fn snapshot_members(message: &[u8]) -> PyResult<Vec<u64>> {
    let message = decode_snapshot(message)?;
    let conf = message.get_snapshot().get_metadata().get_conf_state();
    Ok(conf.voters.iter().chain(&conf.learners).copied().collect())
}
