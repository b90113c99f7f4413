//! Rules and waits as text and as JSON.

use bb_health::table::{Table, left, right};
use bb_hosted::json::qos::{self as printed, RuleList};
use bb_proto::qos::{Class, Payer, Rule, Scope, Subject, Throttled, UNLIMITED};
use serde_json::json;

use crate::output::{self, user_name};

pub fn user_label(uid: u32) -> String {
    match uid == Payer::SYSTEM.uid {
        true => "(servers)".to_owned(),
        false => user_name(uid).map_or_else(|| uid.to_string(), |name| output::line(&name)),
    }
}

pub fn label(subject: &Subject) -> String {
    let name = match subject.scope() {
        Scope::User => format!(" {}", user_label(subject.uid)),
        _ if subject.name.is_empty() => String::new(),
        _ => format!(" {}", output::path(&subject.name)),
    };
    let owner = subject.owner.map(|uid| format!(" (set by {})", user_label(uid)));
    format!("{}{name}{}", subject.scope().name(), owner.unwrap_or_default())
}

fn subject_object(subject: &Subject) -> printed::Subject {
    let uid = (subject.scope() == Scope::User).then_some(subject.uid);
    let given = || (!subject.name.is_empty()).then(|| output::json_path(&subject.name));
    let name = uid.map_or_else(given, user_name);
    printed::Subject { scope: subject.scope().name().to_owned(), name, uid, owner: subject.owner }
}

fn weight(rule: &Rule) -> Option<f64> {
    (rule.weight != 0).then(|| f64::from(rule.weight) / 100.0)
}

fn expires_ns(rule: &Rule) -> Option<i64> {
    i64::try_from(rule.expires_ms).ok().filter(|ms| *ms != 0)?.checked_mul(1_000_000)
}

pub fn object(rule: &Rule) -> printed::Rule {
    let rate = |class| match rule.limit(class)? {
        UNLIMITED => Some(printed::UNLIMITED),
        rate => Some(rate.into()),
    };
    printed::Rule {
        subject: subject_object(&rule.subject),
        bandwidth: rate(Class::Bandwidth),
        operations: rate(Class::Operations),
        network: rate(Class::Network),
        bfs_bandwidth: rate(Class::BfsBandwidth),
        id: rule.id,
        weight: weight(rule),
        expires_ns: expires_ns(rule),
    }
}

pub fn wait_object(wait: &Throttled) -> printed::Wait {
    printed::Wait {
        uid: (wait.uid != Payer::SYSTEM.uid).then_some(wait.uid),
        job_id: (!wait.job.is_empty()).then(|| wait.job.clone()),
        rule: subject_object(&wait.subject),
        limit: wait.class().name().to_owned(),
        waited_ms: wait.waited_ms,
    }
}

pub fn list(rules: &[Rule], json: bool) -> String {
    if json {
        return json!(RuleList { rules: rules.iter().map(object).collect() }).to_string();
    }
    if rules.is_empty() {
        return "no rules; users get equal shares under contention".to_owned();
    }
    let labels: Vec<String> = rules.iter().map(|rule| label(&rule.subject)).collect();
    let [a, b, c, d] = Class::ALL.map(|class| right(class.name(), 13));
    let table = Table([
        right("id", 4),
        left("rule", 0).fit(&labels),
        a,
        b,
        c,
        d,
        right("weight", 6),
        left("expires", 0),
    ]);
    let rows = rules.iter().zip(&labels).map(|(rule, label)| {
        let [a, b, c, d] = Class::ALL.map(|class| match rule.limit(class) {
            None => "-".to_owned(),
            Some(UNLIMITED) => "unlimited".to_owned(),
            Some(rate) if class == Class::Operations => format!("{rate}/s"),
            Some(rate) => format!("{}/s", output::bytes(rate)),
        });
        let weight = weight(rule).map_or_else(|| "-".to_owned(), |weight| weight.to_string());
        let expires = expires_ns(rule).map_or_else(|| "never".to_owned(), output::time);
        table.row([&rule.id, label, &a, &b, &c, &d, &weight, &expires])
    });
    Vec::from_iter(std::iter::once(table.heading()).chain(rows)).join("\n")
}
