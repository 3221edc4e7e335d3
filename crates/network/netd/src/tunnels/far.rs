//! Encodes the settings and the status of the tunnel to other sites.
//!
//! They follow the list of tunnels in a frame, and are left out if no tunnel has any.

use std::net::SocketAddr;

use base::Millis;
use traversal::{Obstacle, PathStatus, Route, Settings};

use super::{NEVER, TunnelConfig, TunnelStatus, put_endpoint, read_endpoint};
use crate::codec::{CodecError, Reader, Writer};

pub(crate) fn put_settings(w: &mut Writer, tunnels: &[TunnelConfig]) {
    let put_addresses =
        |w: &mut Writer, all: &[SocketAddr]| w.list(all, |w, it| put_endpoint(w, Some(*it)));
    for tunnel in tunnels {
        let Some(settings) = &tunnel.far else { continue };
        w.u32(tunnel.generation);
        w.flag(settings.is_relay);
        w.list(&Vec::from_iter(&settings.relays), |w, (number, addresses)| {
            w.u32(**number);
            put_addresses(w, addresses);
        });
        put_addresses(w, &settings.local);
        w.list(&settings.routes, |w, net| {
            w.address(Some(net.addr()));
            w.u8(net.prefix_len());
        });
    }
}

pub(crate) fn read_settings(
    r: &mut Reader<'_>,
    mut tunnels: Vec<TunnelConfig>,
) -> Result<Vec<TunnelConfig>, CodecError> {
    let addresses = |r: &mut Reader<'_>| Ok(r.list(read_endpoint)?.into_iter().flatten().collect());
    // A later version may have added something else here.
    while let Some(tunnel) =
        r.u32().ok().and_then(|id| tunnels.iter_mut().find(|it| it.generation == id))
    {
        tunnel.far = Some(Settings {
            is_relay: r.flag()?,
            relays: r.list(|r| Ok((r.u32()?, addresses(r)?)))?.into_iter().collect(),
            local: addresses(r)?,
            routes: r.list(Reader::net)?,
        });
    }
    Ok(tunnels)
}

pub(crate) fn put_paths(w: &mut Writer, tunnels: &[TunnelStatus]) {
    for tunnel in tunnels.iter().filter(|it| !it.paths.is_empty() || it.relayed_bytes > 0) {
        w.u32(tunnel.generation);
        w.u64(tunnel.relayed_bytes);
        w.list(&tunnel.paths, |w, path| {
            let (address, relay) = match path.route {
                Some(Route::Direct(address)) => (Some(address), 0),
                Some(Route::Relay(relay)) => (None, relay),
                None => (None, 0),
            };
            w.u32(path.number);
            put_endpoint(w, address);
            w.u32(relay);
            w.u64(path.round_trip.map_or(NEVER, |time| time.0));
            w.u8(path.obstacle.map_or(u8::MAX, |obstacle| obstacle as u8));
            w.flag(path.needs_tcp);
        });
    }
}

pub(crate) fn read_paths(
    r: &mut Reader<'_>,
    mut tunnels: Vec<TunnelStatus>,
) -> Result<Vec<TunnelStatus>, CodecError> {
    while let Some(tunnel) =
        r.u32().ok().and_then(|id| tunnels.iter_mut().find(|it| it.generation == id))
    {
        tunnel.relayed_bytes = r.u64()?;
        tunnel.paths = r.list(|r| {
            let number = r.u32()?;
            let direct = read_endpoint(r)?.map(Route::Direct);
            let relayed = Some(r.u32()?).filter(|relay| *relay != 0).map(Route::Relay);
            Ok(PathStatus {
                number,
                route: direct.or(relayed),
                round_trip: Some(r.u64()?).filter(|time| *time != NEVER).map(Millis),
                obstacle: Obstacle::ALL.get(usize::from(r.u8()?)).copied(),
                needs_tcp: r.flag()?,
            })
        })?;
    }
    Ok(tunnels)
}
