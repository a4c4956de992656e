# Deploys a federation on machines that have Causeway's package. docs/automation.md explains the inventory.
- name: Generate the directories of the datacenters
  hosts: causeway_servers
  gather_facts: false
  run_once: true
  tasks:
    - name: Make a private place for them
      delegate_to: localhost
      become: false
      ansible.builtin.file: { path: "{{ causeway_generated }}", state: directory, mode: "0700" }

    - name: Create the federation, once
      delegate_to: localhost
      become: false
      ansible.builtin.command:
        cmd: causeway federation create {{ causeway_create }}
        chdir: "{{ causeway_generated }}"
        creates: "{{ causeway_generated }}/{{ causeway_datacenter }}/server.json"

- name: Run the servers
  hosts: causeway_servers
  gather_facts: false
  become: true
  vars:
    source: "{{ causeway_generated }}/{{ causeway_datacenter }}"
    directory: /etc/causeway/{{ causeway_datacenter }}
  tasks:
    - name: Make the configuration directory
      ansible.builtin.file: { path: "{{ directory }}", state: directory, owner: causeway, group: causeway, mode: "0750" }

    # A server would ignore retired secrets, but other programs read these files too.
    - name: Copy the generated files that are missing
      ansible.builtin.copy: { src: "{{ source }}/", dest: "{{ directory }}/", force: false, owner: causeway, group: causeway, mode: "0600" }
      diff: false

    - name: Write your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | to_nice_json }}"
        dest: "{{ directory }}/settings.json"
        owner: causeway
        mode: "0600"
      notify: Restart the server

    - name: Install the unit
      ansible.builtin.copy: { src: "{{ source }}/causeway.service", dest: /etc/systemd/system/, mode: "0644" }
      register: unit
      notify: Restart the server

    - name: Start the server
      ansible.builtin.systemd_service: { name: causeway, state: started, enabled: true, daemon_reload: "{{ unit is changed }}" }
      register: service
  handlers:
    # One server restarts at a time, and the next one waits until it knows a leader again.
    - name: Restart the server
      when: service is not changed
      throttle: 1
      ansible.builtin.shell:
        cmd: |
          set -e
          . {{ directory }}/env
          systemctl restart causeway
          for _ in $(seq 300); do causeway operator raft list-peers && exit; sleep 1; done
          exit 1
        executable: /bin/bash

- name: Run the clients
  hosts: causeway_clients
  gather_facts: false
  become: true
  vars:
    server: >-
      {{ groups.causeway_servers | map('extract', hostvars) | selectattr('causeway_datacenter', 'eq', causeway_datacenter)
         | map(attribute='inventory_hostname') | first }}
    join: causeway federation join -out /etc/causeway -join-token-file /etc/causeway/join-token
  tasks:
    - name: Write the services and your own settings
      ansible.builtin.copy:
        content: "{{ causeway_settings | default({}) | combine({'services': causeway_services | default([])}) | to_nice_json }}"
        dest: /etc/causeway/settings.json
        group: causeway
        mode: "0640"
      notify: Restart the client

    # This repairs a machine that has missed a rotation.
    - name: Repeat the join
      ansible.builtin.command: "{{ join }}"
      register: repeated
      failed_when: false
      changed_when: repeated.rc == 0 and 'Nothing has changed' not in repeated.stdout
      notify: Restart the client

    - name: Join with a new token, also to get new services
      when: repeated.rc != 0 or missing | length > 0
      vars:
        names: "{{ causeway_services | default([]) | map(attribute='name') | list }}"
        missing: "{{ names | difference(repeated.stdout | regex_findall('may register (.*?)[.]') | join(', ') | split(', ')) }}"
      block:
        - name: Create a token for this machine
          delegate_to: "{{ server }}"
          ansible.builtin.shell:
            cmd: >-
              . /etc/causeway/{{ causeway_datacenter }}/env &&
              causeway federation token create -node {{ causeway_node | default(inventory_hostname | lower | replace('.', '-')) | quote }}
              {% for name in names %} -service {{ name | quote }}{% endfor %}
            executable: /bin/bash
          register: token
          # A new datacenter needs a leader, and the tokens of the primary.
          until: token is succeeded
          retries: 60
          delay: 2
          no_log: true

        - name: Store the token
          ansible.builtin.copy: { content: "{{ token.stdout }}", dest: /etc/causeway/join-token, mode: "0600" }
          no_log: true

        - name: Join
          ansible.builtin.command: "{{ join }}"
          register: joined
          failed_when: joined.rc != 0 and 'a live node' not in joined.stderr
          until: joined is succeeded
          notify: Restart the client

        # The name of a running agent is taken, even if a restore has removed its ACL token.
        - name: Join while the agent is stopped
          when: joined.rc != 0
          block:
            - name: Free the name
              ansible.builtin.systemd_service: { name: causeway, state: stopped }
              register: stopped

            - name: Join again
              ansible.builtin.command: "{{ join }}"
              register: rejoined
              until: rejoined is succeeded
          always:
            - name: Start the agent again
              when: stopped is changed
              ansible.builtin.systemd_service: { name: causeway, state: started }

    - name: Start the client
      ansible.builtin.systemd_service: { name: causeway, state: started, enabled: true }
      register: service
  handlers:
    - name: Restart the client
      when: service is not changed
      ansible.builtin.systemd_service: { name: causeway, state: restarted }
