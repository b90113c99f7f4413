//! The output of `bbadm device`, as text or JSON.

use serde::Serialize;
use serde_json::json;

use super::binding::Change;
use super::host::Host;
use super::inventory::{self, Controller, Namespace};
use super::usage::Usage;
use super::{contents, huge_pages};
use crate::output::bytes;

#[derive(Serialize)]
struct ControllerEntry<'a> {
    #[serde(flatten)]
    controller: &'a Controller,
    used_by: Vec<String>,
    namespaces: Vec<NamespaceEntry<'a>>,
}

#[derive(Serialize)]
struct NamespaceEntry<'a> {
    #[serde(flatten)]
    namespace: &'a Namespace,
    /// `None` if the device cannot be read, as without root.
    contents: Option<String>,
    used_by: Vec<String>,
}

/// The output of `list`.
pub fn list(host: &Host<'_>, json: bool) -> String {
    let usage = Usage::scan(host);
    let controllers = inventory::controllers(host);
    let namespace_entry = |namespace| NamespaceEntry {
        namespace,
        contents: contents::probe(&host.path(&namespace.path)).ok().map(|found| found.to_string()),
        used_by: usage.of_namespace(namespace),
    };
    let entries: Vec<_> = controllers
        .iter()
        .map(|controller| ControllerEntry {
            controller,
            used_by: usage.of_controller(controller),
            namespaces: controller.namespaces.iter().map(namespace_entry).collect(),
        })
        .collect();
    if json {
        return format!(
            "{}\n",
            json!({"controllers": entries, "huge_pages": huge_pages::read(host)})
        );
    }
    let mut lines: Vec<_> = entries.iter().flat_map(controller_lines).collect();
    if entries.is_empty() {
        lines.push("no NVMe controllers on the PCI bus".to_owned());
    }
    finish(host, lines)
}

/// The output of `setup` and `release`.
pub fn changes(host: &Host<'_>, changes: &[Change], json: bool) -> String {
    if json {
        return format!(
            "{}\n",
            json!({"controllers": changes, "huge_pages": huge_pages::read(host)})
        );
    }
    let line = |change: &Change| {
        let already = if change.changed { "" } else { "already " };
        format!("{}  {already}bound to {}", change.address, change.driver)
    };
    finish(host, changes.iter().map(line).collect())
}

fn controller_lines(entry: &ControllerEntry<'_>) -> Vec<String> {
    let controller = entry.controller;
    let identity = match (&controller.model, &controller.serial) {
        (Some(model), Some(serial)) => format!("{model}, serial {serial}"),
        _ => format!("PCI ID {}", controller.pci_id),
    };
    let number = |value: Option<u64>| value.map_or("none".to_owned(), |value| value.to_string());
    let mut lines = vec![format!(
        "{}  {identity}, driver {}, IOMMU group {}, NUMA node {}",
        controller.address,
        controller.driver.as_deref().unwrap_or("none"),
        number(controller.iommu_group),
        number(controller.numa_node),
    )];
    lines.extend(entry.used_by.iter().map(|user| format!("  in use: {user}")));
    for NamespaceEntry { namespace, contents, used_by } in &entry.namespaces {
        lines.push(format!(
            "  namespace {}  {}  {} in {}-byte blocks, {}",
            namespace.id,
            namespace.path,
            bytes(namespace.size_bytes),
            namespace.block_bytes,
            contents.as_deref().unwrap_or("contents not readable"),
        ));
        lines.extend(used_by.iter().map(|user| format!("    in use: {user}")));
    }
    lines
}

/// Adds the huge page line and joins the lines.
fn finish(host: &Host<'_>, mut lines: Vec<String>) -> String {
    lines.push(match huge_pages::read(host) {
        Some(pool) => format!(
            "huge pages: {} reserved, {} free, in pages of {}",
            bytes(pool.total * pool.page_bytes),
            bytes(pool.free * pool.page_bytes),
            bytes(pool.page_bytes),
        ),
        None => "huge pages: not supported by this kernel".to_owned(),
    });
    lines.join("\n") + "\n"
}
