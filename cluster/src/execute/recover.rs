//! The `Recover` command. It changes all the given partitions or none.

use bb_proto::PartitionId;

use super::{Effect, Outcome};
use crate::command::RecoverPartitions;
use crate::map::{ClusterMap, Recovery};

pub(super) fn recover(map: &mut ClusterMap, wanted: &RecoverPartitions) -> Outcome {
    for name in &wanted.partitions {
        let id = name.partition;
        let entry = map.partition(PartitionId(id)).filter(|e| e.born != 0 && e.born == name.born);
        let entry = entry.ok_or_else(|| {
            format!("partition {id} was not abandoned at configuration {}", name.born)
        })?;
        if wanted.recovery() == Recovery::Accepted && entry.is_unexamined() {
            return Err(format!("partition {id} has not been examined yet"));
        }
    }
    let mut effect = Effect::Unchanged;
    for name in &wanted.partitions {
        let entry = &mut map.partitions[name.partition as usize];
        if entry.recovery() < wanted.recovery() {
            entry.set_recovery(wanted.recovery());
            effect = Effect::Changed;
        }
    }
    Ok(effect)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::RecreatedPartition;
    use crate::map::PartitionEntry;

    #[test]
    fn recovery_only_advances_and_acceptance_needs_the_examination() {
        let entry = PartitionEntry { config: 5, born: 4, ..PartitionEntry::default() };
        let mut map = ClusterMap { partitions: vec![entry], ..ClusterMap::default() };
        let mut apply = |partition, born, recovery: Recovery| {
            let partitions = vec![RecreatedPartition { partition, born }];
            let wanted = RecoverPartitions { partitions, recovery: recovery.into() };
            (recover(&mut map, &wanted).is_ok(), map.partitions[0].recovery())
        };
        assert_eq!(apply(0, 4, Recovery::Accepted), (false, Recovery::Unexamined));
        assert_eq!(apply(0, 3, Recovery::Examined), (false, Recovery::Unexamined));
        assert_eq!(apply(1, 4, Recovery::Examined), (false, Recovery::Unexamined));
        assert_eq!(apply(0, 4, Recovery::Examined), (true, Recovery::Examined));
        assert_eq!(apply(0, 4, Recovery::Accepted), (true, Recovery::Accepted));
        assert_eq!(apply(0, 4, Recovery::Examined), (true, Recovery::Accepted));
    }
}
