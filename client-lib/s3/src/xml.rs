//! The XML documents of S3. Namespaces are ignored, because servers differ in them.

use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

use crate::object::{unquoted, whole_seconds_ns};
use crate::{Object, Page};

/// Replies are four levels deep. The parser recurses, so a deep document could overflow the stack.
const DEPTH_MAX: usize = 32;

/// An `<Error>` document.
#[derive(Default)]
pub(crate) struct Refusal {
    pub(crate) code: String,
    pub(crate) message: String,
}

/// An unfinished multipart upload.
pub(crate) struct Upload {
    pub(crate) key: String,
    pub(crate) id: String,
    pub(crate) initiated_ns: Option<i64>,
}

/// A part of a listing of uploads.
pub(crate) struct Uploads {
    pub(crate) uploads: Vec<Upload>,
    /// The key and upload id after which the listing continues.
    pub(crate) next: Option<(String, String)>,
}

pub(crate) fn refusal(text: &str) -> Option<Refusal> {
    // Spares a listing the second parse.
    if !text.contains("<Error") {
        return None;
    }
    let refusal = parse(text, "Error", |root| {
        let field = |name| optional(root, name).unwrap_or_default().trim().to_owned();
        Ok(Refusal { code: field("Code"), message: field("Message") })
    });
    refusal.ok()
}

pub(crate) fn page(text: &str) -> Result<Page, String> {
    parse(text, "ListBucketResult", |root| {
        let decode = key_decoder(root);
        let object = |node| {
            Ok(Object {
                key: decode(required(node, "Key")?)?,
                size: required(node, "Size")?.trim().parse().map_err(|_| "Size is not a number")?,
                etag: unquoted(optional(node, "ETag").unwrap_or_default()).to_owned(),
                modified_ns: time_ns(required(node, "LastModified")?)?,
                ..Object::default()
            })
        };
        let objects = children(root, "Contents").map(object).collect::<Result<_, String>>()?;
        let next =
            is_truncated(root).then(|| required(root, "NextContinuationToken")).transpose()?;
        Ok(Page { objects, next: next.map(str::to_owned) })
    })
}

pub(crate) fn uploads(text: &str) -> Result<Uploads, String> {
    parse(text, "ListMultipartUploadsResult", |root| {
        let decode = key_decoder(root);
        let upload = |node| {
            Ok(Upload {
                key: decode(required(node, "Key")?)?,
                id: required(node, "UploadId")?.to_owned(),
                initiated_ns: optional(node, "Initiated").map(time_ns).transpose()?,
            })
        };
        let uploads = children(root, "Upload").map(upload).collect::<Result<_, String>>()?;
        let marker = |name| optional(root, name).unwrap_or_default();
        let next = (decode(marker("NextKeyMarker"))?, marker("NextUploadIdMarker").to_owned());
        Ok(Uploads { uploads, next: is_truncated(root).then_some(next) })
    })
}

/// The time of the oldest part on a page of ListParts.
pub(crate) fn oldest_part_ns(text: &str) -> Result<Option<i64>, String> {
    parse(text, "ListPartsResult", |root| {
        let times = children(root, "Part").map(|part| time_ns(required(part, "LastModified")?));
        Ok(times.collect::<Result<Vec<_>, _>>()?.into_iter().min())
    })
}

/// The numbers and ETags on a page of ListParts.
pub(crate) fn parts(text: &str) -> Result<Vec<(u16, String)>, String> {
    parse(text, "ListPartsResult", |root| {
        let part = |node| {
            let number = required(node, "PartNumber")?
                .trim()
                .parse()
                .map_err(|_| "PartNumber is not a number")?;
            Ok((number, unquoted(required(node, "ETag")?).to_owned()))
        };
        children(root, "Part").map(part).collect()
    })
}

pub(crate) fn upload_id(text: &str) -> Result<String, String> {
    parse(text, "InitiateMultipartUploadResult", |root| Ok(required(root, "UploadId")?.to_owned()))
}

pub(crate) fn completion(text: &str) -> Result<(), String> {
    parse(text, "CompleteMultipartUploadResult", |_| Ok(()))
}

/// The body of CompleteMultipartUpload.
pub(crate) fn part_list(etags: &[String]) -> String {
    let part = |(etag, number): (&String, u32)| {
        let etag = unquoted(etag).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        format!("<Part><PartNumber>{number}</PartNumber><ETag>\"{etag}\"</ETag></Part>")
    };
    let parts: String = etags.iter().zip(1..).map(part).collect();
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    format!("<CompleteMultipartUpload xmlns=\"{namespace}\">{parts}</CompleteMultipartUpload>")
}

fn parse<T>(
    text: &str,
    root: &str,
    extract: impl FnOnce(Node<'_, '_>) -> Result<T, String>,
) -> Result<T, String> {
    check_depth(text)?;
    // A server sends spaces to keep the connection alive during a long operation.
    let document = Document::parse(text.trim_start()).map_err(|error| error.to_string())?;
    if document.root_element().tag_name().name() != root {
        return Err(format!("expected {root}"));
    }
    extract(document.root_element())
}

/// Never underestimates the depth. S3 sends no comments, which could hide false end tags.
fn check_depth(text: &str) -> Result<(), String> {
    let mut depth = 0_usize;
    for (index, tag) in text.split('<').skip(1).enumerate() {
        let is_empty =
            tag.split_once("/>").is_some_and(|(name, _)| !name.contains(['>', '"', '\'']));
        match tag.as_bytes().first() {
            Some(b'?') if index == 0 => {}
            Some(b'!' | b'?') => return Err("it has a comment or a declaration".into()),
            Some(b'/') => depth = depth.saturating_sub(1),
            _ if is_empty => {}
            _ if depth == DEPTH_MAX => return Err("it is nested too deeply".into()),
            _ => depth += 1,
        }
    }
    Ok(())
}

fn children<'a, 'b>(node: Node<'a, 'b>, name: &str) -> impl Iterator<Item = Node<'a, 'b>> {
    node.children().filter(move |child| child.tag_name().name() == name)
}

fn optional<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    children(node, name).next()?.text()
}

fn required<'a>(node: Node<'a, '_>, name: &str) -> Result<&'a str, String> {
    optional(node, name).ok_or_else(|| format!("{name} is missing"))
}

fn is_truncated(root: Node<'_, '_>) -> bool {
    optional(root, "IsTruncated").is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

fn time_ns(text: &str) -> Result<i64, String> {
    text.trim().parse().map(whole_seconds_ns).map_err(|_| format!("{text:?} is not a time"))
}

/// Keys are encoded only if the server confirms it. A space is then `+` or `%20`.
fn key_decoder(root: Node<'_, '_>) -> impl Fn(&str) -> Result<String, String> {
    let is_encoded = optional(root, "EncodingType") == Some("url");
    move |key| {
        if !is_encoded {
            return Ok(key.to_owned());
        }
        let spaced = key.replace('+', " ");
        let decoded = percent_decode_str(&spaced).decode_utf8();
        decoded.map(Into::into).map_err(|_| format!("the key {key} is not UTF-8"))
    }
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: bb_fuzz::Counting = bb_fuzz::Counting;

    bb_fuzz::parser!(
        fuzz_replies,
        [
            "<ListBucketResult><IsTruncated>false</IsTruncated><EncodingType>url</EncodingType><Contents>\
         <Key>a%20b</Key><Size>1</Size><LastModified>2026-01-02T03:04:05Z</LastModified></Contents>\
         </ListBucketResult>",
            "<Error><Code>SlowDown</Code><Message>a &amp; b</Message></Error>",
        ],
        |text: text| {
            let parts =
                uploads(text).is_ok() | oldest_part_ns(text).is_ok() | upload_id(text).is_ok();
            parts | page(text).is_ok() | refusal(text).is_some() | completion(text).is_ok()
        }
    );
}
