namespace: pollux
name: cluster
version: 0.6.0
readme: README.md
authors: [The Pollux project]
description: VMs, volumes, images and snapshots of a Pollux cluster, and an inventory of its VMs
license: [Apache-2.0]
tags: [cloud, infrastructure, kvm, virtualization]
