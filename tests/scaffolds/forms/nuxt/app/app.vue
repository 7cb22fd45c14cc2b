<script setup>
const text = ref("");
const message = ref("");
async function save() {
  message.value = await $fetch("/api/notes", { method: "POST", body: { text: text.value } });
}
</script>

<template>
  <form @submit.prevent="save"><input v-model="text" /> <button>Save</button> <p>{{ message }}</p></form>
</template>
