//! The files of the status page.

use super::http::Reply;

/// The file at `path`, if there is one.
pub(super) fn file(path: &str) -> Option<Reply> {
    let script = match path {
        "/" => return Some(Reply::ok("text/html; charset=utf-8", include_str!("page/page.html"))),
        "/page.css" => {
            return Some(Reply::ok("text/css; charset=utf-8", include_str!("page/page.css")));
        }
        "/charts.js" => include_str!("page/charts.js"),
        "/dom.js" => include_str!("page/dom.js"),
        "/events.js" => include_str!("page/events.js"),
        "/figures.js" => include_str!("page/figures.js"),
        "/nodes.js" => include_str!("page/nodes.js"),
        "/page.js" => include_str!("page/page.js"),
        "/summary.js" => include_str!("page/summary.js"),
        "/table.js" => include_str!("page/table.js"),
        "/usage.js" => include_str!("page/usage.js"),
        _ => return None,
    };
    Some(Reply::ok("text/javascript; charset=utf-8", script))
}
