//! The `quiesce_core._native` extension: code that would be too slow in Python, and bindings to
//! libraries that exist only in Rust.
//!
//! * A thin binding to raft-rs. It adds a storage view over entries in memory, and batches calls.
//!   raft-rs makes all protocol decisions, and the caller does all I/O. Start reading at `core`.
//! * Loops over many records:
//!   * `record` prepares records for the store, and `scan` packs them into read responses.
//!   * `checksum` hashes records, and `change` encodes them for the change log.
//!   * `index_keys` computes index keys, and `index_sort` sorts index entries.
//!   * `segment` converts records to and from the snapshot format, and `delta` finds the records
//!     that changed since a snapshot.
//!   * `tables` reads pages of records straight from RocksDB's files.
//!   * `export` reads and writes OrientDB exports, and `columns` builds columns for Parquet exports.
//! * `graph` edits the links in the bodies of vertices and edges.
//! * `pattern` matches Java regular expressions in linear time.
//! * `memory_limit` limits the memory that Python allocates for one SQL statement.

mod admission;
mod change;
mod checksum;
mod columns;
mod configuration;
mod convert;
mod core;
mod delta;
mod elections;
mod elements;
mod export;
mod flow_control;
mod graph;
mod index_keys;
mod index_sort;
mod java_syntax;
mod json;
mod memory_limit;
mod pattern;
mod ready;
mod record;
mod reserved_keys;
mod rows;
mod scan;
mod segment;
mod status;
mod tables;
mod view;
mod wire;

use pyo3::prelude::*;

/// Prints a message to stderr before `panic = "abort"` terminates the process.
fn announce_panics() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        eprintln!("quiesce: fatal error in the native extension; aborting");
        default(info);
    }));
}

#[pymodule]
mod _native {
    use super::*;

    #[pymodule_export]
    use super::change::encode_change;
    #[pymodule_export]
    use super::checksum::{checksum_changes, record_hash};
    #[pymodule_export]
    use super::columns::{ColumnBuilder, split_scan};
    #[pymodule_export]
    use super::convert::{decode_entries, describe_snapshot, snapshot_members};
    #[pymodule_export]
    use super::core::RaftCore;
    #[pymodule_export]
    use super::delta::{apply_delta, encode_delta, segment_signature};
    #[pymodule_export]
    use super::elections::VoteDelayStatus;
    #[pymodule_export]
    use super::elements::MessageShape;
    #[pymodule_export]
    use super::export::{KnownRecords, RecordTexts, cut_records, maybe_dated, maybe_untyped_links};
    #[pymodule_export]
    use super::graph::{
        EdgeFieldConflict, InvalidEnd, LinkTable, UneditableBody, complete_edge,
        find_used_edge_field, keep_edge_fields, read_edge_ends,
    };
    #[pymodule_export]
    use super::index_keys::index_keys;
    #[pymodule_export]
    use super::index_sort::{RunBuffer, RunMerger};
    #[pymodule_export]
    use super::memory_limit::MemoryLimit;
    #[pymodule_export]
    use super::pattern::{Pattern, build_pattern};
    #[pymodule_export]
    use super::ready::{LightReady, Ready};
    #[pymodule_export]
    use super::record::{
        created_records, created_sizes, doubtful_bodies, excessive_number, stored_records,
    };
    #[pymodule_export]
    use super::reserved_keys::{remove_invalid_keys, reserved_key_error};
    #[pymodule_export]
    use super::scan::{pack_records, pack_records_by_id};
    #[pymodule_export]
    use super::segment::{
        merge_segments, next_segment, segment_checksum, segment_digest, segment_rows,
    };
    #[pymodule_export]
    use super::status::Status;
    #[pymodule_export]
    use super::tables::{
        NeedsRocksDb, TableFile, UnflushedWrites, find_table_damage, read_table_page,
    };

    #[pymodule_init]
    fn init(_module: &Bound<'_, PyModule>) -> PyResult<()> {
        announce_panics();
        Ok(())
    }
}
