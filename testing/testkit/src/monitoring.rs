//! Reads a server's metrics and status page, with the cluster's token if it has one.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::{Result, Server, at};

impl Server {
    /// The output of `bbd monitoring-token`, or `None` if authentication is off.
    pub fn monitoring_token(&self) -> Result<Option<String>> {
        let output = self.command().arg("monitoring-token").output().map_err(at("bbd"))?;
        let error = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            Ok(Some(String::from_utf8_lossy(&output.stdout).trim_end().to_owned()))
        } else if error.contains("there is no token") {
            Ok(None)
        } else {
            Err(format!("bbd monitoring-token failed on server {}: {error}", self.number()))
        }
    }

    /// The address of the HTTP port. See [`serve_metrics`](crate::ClusterSpec::serve_metrics).
    pub fn metrics_address(&self) -> Result<&str> {
        let missing = || format!("server {} serves no metrics", self.number());
        self.spec.metrics.as_deref().ok_or_else(missing)
    }

    /// The URL of the status page, for a browser.
    pub fn status_page(&self) -> Result<String> {
        let fragment = self.monitoring_token()?.map(|token| format!("#token={token}"));
        Ok(format!("http://{}/{}", self.metrics_address()?, fragment.unwrap_or_default()))
    }

    /// The header that the HTTP port needs, without a line end. It is valid on an open port too.
    pub fn authorization(&self) -> Result<String> {
        let token = self.monitoring_token()?;
        Ok(format!("Authorization: Bearer {}", token.as_deref().unwrap_or("none")))
    }

    /// Fetches a document such as `/metrics`. Any status but 200 is an error.
    pub fn scrape(&self, path: &str) -> Result<String> {
        let address = self.metrics_address()?;
        let request = format!("GET {path} HTTP/1.1\r\n{}\r\n\r\n", self.authorization()?);
        let mut stream = TcpStream::connect(address).map_err(at(address))?;
        stream.write_all(request.as_bytes()).map_err(at(address))?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply).map_err(at(address))?;
        match reply.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.1 200 ") => Ok(body.to_owned()),
            _ => Err(format!("http://{address}{path}: {reply}")),
        }
    }
}
