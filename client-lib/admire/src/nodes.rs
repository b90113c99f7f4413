//! `ADM_node_t`, and the resources of jobs and of ad hoc storage.

use std::collections::BTreeSet;
use std::ffi::{CString, c_char, c_int};

use bb_hosted::host_file::{self, comparable};

use crate::boundary::{Array, Text, c_string, choice, create, destructors, invalid, list};

/// `ADM_NODE_INVALID`
const NO_TYPE: c_int = 2;

#[derive(Clone)]
pub struct Node {
    name: CString,
    is_administrative: bool,
}

impl Node {
    pub fn name(&self) -> &str {
        self.name.to_str().unwrap_or_default()
    }
}

/// The names of the regular nodes. A repeated name stands for several servers.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Resources(pub Vec<String>);

impl Resources {
    /// These nodes without those that are in `before` and not in `after`.
    pub fn without_departed(&self, before: &Self, after: &Self) -> Self {
        let [before, after] =
            [before, after].map(|it| BTreeSet::from_iter(it.0.iter().map(|it| comparable(it))));
        let stays = |host: String| !before.contains(&host) || after.contains(&host);
        Self(self.0.iter().filter(|host| stays(comparable(host))).cloned().collect())
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_node_create(name: Text<'_>, kind: c_int) -> Option<Box<Node>> {
    create(|| {
        let name = name.utf8("the host name")?;
        if !host_file::parse(name).is_ok_and(|hosts| hosts.len() == 1)
            || name.contains([',', '[', '#']) | name.contains(char::is_whitespace)
        {
            return Err(invalid(format!("'{}' is not the name of one host", name.escape_debug())));
        }
        let is_administrative = choice(kind, &[false, true], "ADM_node_type_t")?;
        Ok(Node { name: c_string(name), is_administrative })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_node_get_hostname(node: Option<&Node>) -> *const c_char {
    node.map_or(std::ptr::null(), |node| node.name.as_ptr())
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_node_get_type(node: Option<&Node>) -> c_int {
    node.map_or(NO_TYPE, |node| node.is_administrative.into())
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_job_resources_create(
    nodes: Array<'_, Node>,
    len: usize,
) -> Option<Box<Resources>> {
    create(|| {
        let regular = nodes.copy(len, "the nodes")?.into_iter().filter(|it| !it.is_administrative);
        Ok(Resources(regular.map(|node| node.name().to_owned()).collect()))
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn ADM_adhoc_resources_create(
    nodes: Array<'_, Node>,
    len: usize,
) -> Option<Box<Resources>> {
    ADM_job_resources_create(nodes, len)
}

list!(ADM_node_list_create, ADM_node_list_destroy: Node);
destructors!(
    ADM_node_destroy: Node,
    ADM_job_resources_destroy: Resources,
    ADM_adhoc_resources_destroy: Resources,
);
