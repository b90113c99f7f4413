//! The VFIO provider's messages for devices that it cannot open.

use bb_nvme::{ControllerAddress, DeviceAddress, PciAddress};

use crate::machine::{Reactor, Scratch, open};

async fn refusal(reactor: &Reactor, address: PciAddress, id: u32) -> String {
    let address = DeviceAddress::Namespace { controller: ControllerAddress::Vfio(address), id };
    reactor.opener().open(&address).await.err().expect("refused").to_string()
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "expected {part:?} in {text:?}");
}

#[test]
#[ignore = "needs the QEMU guest: ./x vm"]
fn unusable_devices_are_refused_with_the_reason() {
    let scratch = Scratch::new();
    let address = scratch.address;
    Reactor::run(async |reactor| {
        let absent = "7f:00.0".parse().unwrap();
        assert_contains(&refusal(reactor, absent, 1).await, "0000:7f:00.0: no such PCI device");
        let missing = "/ns3: no such namespace; the controller has 1, 2";
        assert_contains(&refusal(reactor, address, 3).await, missing);

        let mut first = reactor.opener();
        open(&mut first, ControllerAddress::Vfio(address)).await;
        assert_contains(&refusal(reactor, address, 1).await, "in use by another process");
        drop(first);

        scratch.bind("nvme").unwrap();
        let unbound = "not bound to vfio-pci (current driver: nvme); run `bbadm device setup`";
        assert_contains(&refusal(reactor, address, 1).await, unbound);
    });
}
