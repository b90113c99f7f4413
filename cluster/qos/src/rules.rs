//! An index of the rules.

use bb_cluster::{RuleSet, path_chain};
use bb_proto::qos::{
    Class, Limit, Payer, Rule, Scope, Share, Stamp, Terms, UNLIMITED, WEIGHT_DEFAULT, name_hash,
};
use rustc_hash::FxHashMap;

/// A scope, the uid or the hash of the name, and the owner.
type Key = (Scope, u64, Option<u32>);

/// Finds the rules of a payer.
#[derive(Default)]
pub struct Rules {
    stamp: Stamp,
    by_subject: FxHashMap<Key, Rule>,
    /// A rule's id, by the hash of its directory.
    directories: FxHashMap<u64, u32>,
    /// For such an id, the hashes of that directory and of the higher ones with rules, outermost
    /// first.
    chains: FxHashMap<u32, Vec<u64>>,
    /// 0 if no rule has a weight.
    weight_max: u32,
}

impl Rules {
    /// Indexes the stored rules.
    pub fn new(set: &RuleSet) -> Self {
        let mut rules = Self { stamp: Stamp::new(set.epoch, &set.rules), ..Self::default() };
        for rule in &set.rules {
            let subject = &rule.subject;
            let name = name_hash(&subject.name) | u64::from(subject.uid);
            rules.by_subject.insert((subject.scope(), name, subject.owner), rule.clone());
            rules.weight_max = rules.weight_max.max(rule.weight);
            if subject.scope() == Scope::Path {
                rules.directories.entry(name).or_insert(rule.id);
                // The higher directories sort first.
                let chain = path_chain(&subject.name).map(name_hash);
                let chain = chain.filter(|name| rules.directories.contains_key(name)).collect();
                rules.chains.insert(rule.id, chain);
            }
        }
        rules
    }

    /// The version of the rules.
    pub const fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Whether any share differs from [`Share::of_user`].
    pub const fn has_weights(&self) -> bool {
        self.weight_max != 0
    }

    /// The [`Payer::path`] of an absolute path without symbolic links.
    pub fn locate(&self, path: &[u8]) -> u32 {
        let ids = path_chain(path).filter_map(|above| self.directories.get(&name_hash(above)));
        ids.last().copied().unwrap_or(0)
    }

    /// The rules of one owner that select the payer, in the order of [`Scope`].
    fn matching(&self, payer: Payer, owner: Option<u32>) -> impl Iterator<Item = &Rule> {
        let paths = self.chains.get(&payer.path).into_iter().flatten();
        [(Scope::Cluster, 0), (Scope::DefaultUser, 0), (Scope::User, payer.uid.into())]
            .into_iter()
            .chain((payer.job != 0).then_some((Scope::DefaultJob, 0)))
            .chain([(Scope::Node, payer.node)])
            .chain(paths.map(|name| (Scope::Path, *name)))
            .chain([(Scope::Job, payer.job)])
            .filter(move |(scope, _)| payer != Payer::SYSTEM || *scope == Scope::Cluster)
            .filter_map(move |(scope, name)| self.by_subject.get(&(scope, name, owner)))
    }

    /// The limits and the share of a payer.
    pub fn terms(&self, payer: Payer) -> Terms {
        let mut limits = Vec::new();
        for rule in self.matching(payer, None).chain(self.matching(payer, Some(payer.uid))) {
            let exception = match rule.subject.scope() {
                Scope::DefaultUser => self.by_subject.get(&(Scope::User, payer.uid.into(), None)),
                Scope::DefaultJob => self.by_subject.get(&(Scope::Job, payer.job, None)),
                _ => None,
            };
            for class in Class::ALL {
                if let Some(rate) = rule.limit(class).filter(|rate| *rate != UNLIMITED)
                    && exception.is_none_or(|exception| exception.limit(class).is_none())
                {
                    // A rule's classes differ only in the low bits, so they share a coordinator.
                    let bucket = instance(rule, payer) << 8 | class as u64;
                    let subject = rule.subject.clone();
                    limits.push(Limit {
                        bucket,
                        class: class.into(),
                        rate,
                        subject,
                        rule: rule.id,
                    });
                }
            }
        }
        Terms { stamp: self.stamp.0, limits, share: self.share(payer) }
    }

    /// The share of a payer. No weight can starve the servers' own work.
    pub fn share(&self, payer: Payer) -> Share {
        let mut share = Share::of_user(payer.uid);
        if payer == Payer::SYSTEM || !self.has_weights() {
            return Share { weight: self.weight_max.max(WEIGHT_DEFAULT), ..share };
        }
        if let Some(rule) = self.matching(payer, None).filter(|rule| rule.weight != 0).last() {
            share.weight = rule.weight;
            share.part = if rule.subject.is_user() { 0 } else { instance(rule, payer) };
        }
        let own = self.by_subject.get(&(Scope::User, payer.uid.into(), Some(payer.uid)));
        if let Some(own) = own.filter(|own| own.weight != 0) {
            share.weight = share.weight.min(own.weight);
        }
        share
    }
}

/// Identifies a rule and, for a default, the user or job to which it is applied.
fn instance(rule: &Rule, payer: Payer) -> u64 {
    let (uid, job) = match rule.subject.scope() {
        Scope::DefaultUser => (payer.uid, 0),
        Scope::DefaultJob => (payer.uid, payer.job),
        _ => (0, 0),
    };
    name_hash([rule.id.into(), uid.into(), job].map(u64::to_le_bytes).as_flattened())
}
