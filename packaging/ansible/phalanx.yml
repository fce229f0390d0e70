# Installs a Phalanx cluster on the group `members`, applies its services, and deploys an application to the group `backends`.
# A second run changes nothing. docs/reference/automation.md lists the variables.

- name: Install Phalanx, one member at a time
  hosts: members
  become: true
  gather_facts: false
  serial: 1
  vars:
    phalanx_package_copy: /var/cache/{{ phalanx_package | basename }}
  tasks:
    - name: Copy the package
      ansible.builtin.copy: { src: "{{ phalanx_package }}", dest: "{{ phalanx_package_copy }}", mode: "0644" }
    - name: Install the Debian package
      ansible.builtin.apt: { deb: "{{ phalanx_package_copy }}" }
      when: phalanx_package.endswith(".deb")
      register: phalanx_deb
    - name: Install the RPM package
      ansible.builtin.dnf: { name: "{{ phalanx_package_copy }}", disable_gpg_check: true }
      when: phalanx_package.endswith(".rpm")
      register: phalanx_rpm
    - name: Copy the configuration and the key
      ansible.builtin.copy: { src: "{{ phalanx_files }}/", dest: /etc/phalanx/, mode: preserve }
      diff: false
      register: phalanx_copied
    - name: Validate the configuration
      ansible.builtin.command: phalanx check
      changed_when: false
    - name: Start the member
      ansible.builtin.systemd: { name: phalanx, enabled: true, state: started }
      register: phalanx_unit
    - name: Restart a member that runs an old program or configuration
      when:
        - phalanx_unit.status.ActiveState == "active"
        - phalanx_deb is changed or phalanx_rpm is changed or phalanx_copied is changed
      block:
        - name: Wait until its connections have backups
          ansible.builtin.command: phalanx wait --safe --or-alone
          changed_when: false
        - name: Restart it
          ansible.builtin.systemd: { name: phalanx, state: restarted }
    - name: Wait until it has joined
      ansible.builtin.command: phalanx wait --safe --or-alone
      changed_when: false

- name: Apply the services
  hosts: members[0]
  become: true
  gather_facts: false
  tasks:
    - name: Apply the file
      ansible.builtin.command: { cmd: phalanx apply - --json, stdin: "{{ lookup('file', phalanx_services) }}" }
      register: phalanx_applied
      changed_when: (phalanx_applied.stdout | from_json).changed

- name: Deploy the application, one backend at a time
  hosts: backends
  become: true
  gather_facts: false
  serial: 1
  # The user's tasks share these variables, so they have a prefix.
  vars:
    phalanx_host: "{{ phalanx_backend | default(inventory_hostname) }}"
    phalanx_version_file: "{{ app_version_file | default('/var/lib/app-version') }}"
    # The author of the play's drains. It tells them from those of other users, also after a failed run.
    phalanx_author: { SUDO_USER: ansible-deployment }
  tasks:
    - name: Compare the deployed version
      ansible.builtin.copy: { content: "{{ app_version }}", dest: "{{ phalanx_version_file }}", mode: "0644" }
      check_mode: true
      register: phalanx_deployed
    - name: Replace an old version
      when: phalanx_deployed is changed
      block:
        - name: Drain the backend
          ansible.builtin.command: >-
            phalanx drain --host {{ phalanx_host }} --keep-others --deadline {{ drain_deadline | default("10m") }} --wait
          environment: "{{ phalanx_author }}"
          delegate_to: "{{ groups.members[0] }}"
        - name: Deploy
          ansible.builtin.include_tasks: "{{ app_tasks }}"
        - name: Wait until the backend takes connections
          ansible.builtin.command: phalanx undrain --host {{ phalanx_host }} --keep-others --keep-weight --wait
          environment: "{{ phalanx_author }}"
          delegate_to: "{{ groups.members[0] }}"
        - name: Record the version
          ansible.builtin.copy: { content: "{{ app_version }}", dest: "{{ phalanx_version_file }}", mode: "0644" }
