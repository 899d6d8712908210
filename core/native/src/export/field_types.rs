//! Compares `@fieldTypes` lists (`name=code,name=code`). OrientDB 3.2 and later write the key twice.

use std::collections::HashSet;

/// Whether a list contains every entry of an earlier list, so that the earlier one can be dropped.
pub fn contains_all_entries(later_types: &[u8], earlier_types: &[u8]) -> bool {
    if later_types == earlier_types
        || (later_types.starts_with(earlier_types)
            && later_types.get(earlier_types.len()) == Some(&b','))
    {
        return true;
    }
    let later_entries: HashSet<_> = later_types.split(|byte| *byte == b',').collect();
    earlier_types
        .split(|byte| *byte == b',')
        .filter(|entry| !entry.is_empty())
        .all(|entry| later_entries.contains(entry))
}
