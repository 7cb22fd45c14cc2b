from django.shortcuts import redirect, render

from .models import Note


def index(request):
    if request.method == "POST":
        Note.objects.create(text=request.POST["text"])
        return redirect(request.path)
    return render(request, "guestbook/index.html", {"notes": Note.objects.all()})
