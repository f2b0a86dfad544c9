<domain type='kvm'>
  <name>Web</name>
  <uuid>3d2c1b42-5f4e-7160-8293-a4b5c6d7e8f9</uuid>
  <description>Zoë &amp; Co.</description>
  <memory unit='KiB'>524288</memory>
  <vcpu placement='static' current='2'>8</vcpu>
  <os firmware='efi'><type arch='x86_64' machine='pc-q35-8.2'>hvm</type></os>
  <devices>
    <disk type='file' device='disk'>
      <driver name='qemu' type='vmdk'/><source file='web-disk2.vmdk'/><target dev='vdb' bus='virtio'/>
    </disk>
    <disk type='file' device='disk'>
      <driver name='qemu' type='vmdk'/><source file='web-disk1.vmdk'/><target dev='vda' bus='virtio'/><boot order='1'/>
    </disk>
    <interface type='network'>
      <mac address='00:50:56:ab:cd:ef'/><source network='VM Network'/><model type='virtio'/>
    </interface>
    <redirdev bus='usb' type='spicevmc'/>
  </devices>
</domain>
