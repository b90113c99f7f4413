//! Tests the rails that requests have found down, for a server's status. Requests alone would not
//! show the end of an outage, because they may stay on another rail.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::routes::RouteSlot;
use super::{Client, Inner};
use crate::ConnectionTable;
use crate::client_conn::Conn;
use crate::link::{Lane, LinkError};
use crate::rails::Route;

/// The pause between two rounds of tests. It is about the backoff of a standby route.
const TEST_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Keeps `table` informed of the rails that this client cannot reach although their server
    /// replies. It sends nothing while no rail has an outage.
    pub fn report_down_rails(&self, table: Arc<ConnectionTable>) {
        let (rt, client) = (self.inner.rt.clone(), Rc::downgrade(&self.inner));
        // A finding must outlast the next round, whose three steps each have this timeout.
        let validity = TEST_INTERVAL + self.inner.config.connect_limit * 3;
        self.inner.rt.spawn(async move {
            loop {
                rt.sleep(TEST_INTERVAL).await;
                let Some(client) = client.upgrade().filter(|client| !client.closed.is_set()) else {
                    return;
                };
                let routes = client.outages.current();
                let results = join_all(routes.iter().map(|route| client.is_down(route))).await;
                for (route, _) in routes.iter().zip(results).filter(|(_, is_down)| *is_down) {
                    table.note_down_rail(&route.address.0, rt.now() + validity);
                }
            }
        });
    }
}

impl Inner {
    /// Tests a rail on a connection of its own, and ends its outage if it works.
    async fn is_down(&self, route: &Route) -> bool {
        let witnesses = self.connections_beside(route);
        if witnesses.is_empty() {
            return false;
        }
        let slot = RouteSlot { route: route.clone(), state: RefCell::default() };
        match self.dial(&slot.route.address, &slot, Lane::Control).await {
            Ok((conn, _)) => {
                let works = self.carries_large(&conn, Lane::Control).await;
                conn.close(&LinkError::Closed);
                if works {
                    self.outages.ended(route);
                    return false;
                }
            }
            // A limit or a slow handshake is no fault of the rail.
            Err((error, _)) if error.is_connection_wait() || slot.state.borrow().was_reached => {
                return false;
            }
            Err(_) => {}
        }
        let pings: FuturesUnordered<_> =
            witnesses.iter().map(|(lane, conn)| conn.ping(*lane, 0)).collect();
        let replies = pings.any(std::future::ready);
        self.rt.timeout(self.config.connect_limit, replies).await.unwrap_or(false)
    }

    /// The connections over other routes to the server that has this rail.
    fn connections_beside(&self, rail: &Route) -> Vec<(Lane, Rc<Conn>)> {
        let mut found = Vec::new();
        for routes in self.routes.borrow().values() {
            if *rail != Route::main(&routes.peer) && routes.slots().any(|slot| slot.route == *rail)
            {
                let others = routes.slots().filter(|slot| slot.route != *rail);
                found.extend(others.filter_map(|slot| Some((routes.lane, slot.live()?))));
            }
        }
        found
    }
}
